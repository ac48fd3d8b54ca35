//! [`macro@dyn_async`]: async methods in traits that are used as trait objects.
//!
//! The `async-trait` crate does the same but adds lifetime `where` clauses to each method. With such clauses rustc does
//! not cache its proofs that a future is `Send`. It repeats them for every method, over all types that the method's
//! future holds. That would dominate the compile time of Atoll's own crates.
//!
//! Invariant: the generated signatures have no `where` clause.

use proc_macro::TokenStream;
use quote::{ToTokens, format_ident};
use syn::visit_mut::{self, VisitMut};
use syn::{Block, FnArg, ImplItem, Item, Lifetime, Pat, ReturnType, Signature, Stmt, TraitItem, Type, parse_quote};

/// Makes each `async fn` of a trait, or of its implementation, return a boxed `Send` future.
///
/// All elided lifetimes of a method become one, which the future borrows. As with any `async fn`, the future owns the
/// arguments until it completes or is dropped. A trait with default methods needs `Sync` as a supertrait.
#[proc_macro_attribute]
pub fn dyn_async(_arguments: TokenStream, item: TokenStream) -> TokenStream {
    let mut item = syn::parse_macro_input!(item as Item);
    match &mut item {
        Item::Trait(definition) => {
            for item in &mut definition.items {
                if let TraitItem::Fn(method) = item {
                    box_method(&mut method.sig, method.default.as_mut());
                }
            }
        }
        Item::Impl(implementation) => {
            for item in &mut implementation.items {
                if let ImplItem::Fn(method) = item {
                    box_method(&mut method.sig, Some(&mut method.block));
                }
            }
        }
        other => return syn::Error::new_spanned(other, "expected a trait or an impl").to_compile_error().into(),
    }
    item.into_token_stream().into()
}

fn box_method(signature: &mut Signature, body: Option<&mut Block>) {
    if signature.asyncness.take().is_none() {
        return;
    }
    let mut elided = ElidedLifetimes { name: parse_quote!('future), found: false };
    signature.inputs.iter_mut().for_each(|input| elided.visit_fn_arg_mut(input));
    elided.visit_return_type_mut(&mut signature.output);
    let lifetime = if elided.found { elided.name } else { parse_quote!('static) };
    if elided.found {
        signature.generics.params.insert(0, parse_quote!(#lifetime));
    }

    let output: Type = match &signature.output {
        ReturnType::Default => parse_quote!(()),
        ReturnType::Type(_, output) => (**output).clone(),
    };
    signature.output = parse_quote! {
        -> ::core::pin::Pin<::std::boxed::Box<
            dyn ::core::future::Future<Output = #output> + ::core::marker::Send + #lifetime
        >>
    };

    let Some(body) = body else { return };
    let captures: Vec<Stmt> = signature.inputs.iter_mut().enumerate().flat_map(capture).collect();
    let statements = std::mem::take(&mut body.stmts);
    *body = parse_quote!({
        ::std::boxed::Box::pin(async move {
            // Pins down the block's result type first, so that `?` and coercions work as in a function.
            if let ::core::option::Option::Some(never) = ::core::option::Option::None::<#output> {
                #[allow(unreachable_code)]
                return never;
            }
            #(#captures)*
            #(#statements)*
        })
    });
}

/// Returns statements that move a whole argument into the future, even if the body uses only part of it or none.
fn capture((position, input): (usize, &mut FnArg)) -> Vec<Stmt> {
    match input {
        FnArg::Receiver(receiver) => {
            let this = receiver.self_token;
            parse_quote!(let _ = &#this;)
        }
        FnArg::Typed(argument) => match &*argument.pat {
            Pat::Ident(binding) => {
                let name = &binding.ident;
                parse_quote!(let _ = &#name;)
            }
            _ => {
                let name = format_ident!("__argument{position}");
                let pattern = std::mem::replace(&mut *argument.pat, parse_quote!(#name));
                parse_quote!(let _ = &#name; let #pattern = #name;)
            }
        },
    }
}

/// Names the elided lifetimes of a signature.
struct ElidedLifetimes {
    name: Lifetime,
    found: bool,
}

impl ElidedLifetimes {
    fn fill(&mut self, lifetime: &mut Option<Lifetime>) {
        self.visit_lifetime_mut(lifetime.get_or_insert_with(|| parse_quote!('_)));
    }
}

impl VisitMut for ElidedLifetimes {
    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = self.name.clone();
            self.found = true;
        }
    }

    fn visit_receiver_mut(&mut self, receiver: &mut syn::Receiver) {
        match &mut receiver.kind {
            syn::ReceiverKind::Reference(_, lifetime, _) => self.fill(lifetime),
            _ => visit_mut::visit_receiver_mut(self, receiver),
        }
    }

    fn visit_type_mut(&mut self, ty: &mut Type) {
        match ty {
            Type::Reference(reference) => {
                self.fill(&mut reference.lifetime);
                self.visit_type_mut(&mut reference.elem);
            }
            // `fn(&T)` declares its own lifetimes.
            Type::FnPtr(_) => {}
            _ => visit_mut::visit_type_mut(self, ty),
        }
    }

    // `Fn(&T)` also declares its own lifetimes.
    fn visit_parenthesized_generic_arguments_mut(&mut self, _: &mut syn::ParenthesizedGenericArguments) {}
}
