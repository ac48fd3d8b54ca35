//! Protection of recursive functions against stack overflow.
//!
//! Invariant: every recursion whose depth depends on user input has a depth limit and calls [`grow`] at each level.

use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::task::{Context, Poll};

/// The stack space that one level of recursion may use. It suffices to drop a syntax tree of the maximum depth.
const RED_ZONE: usize = 1 << 20;
const SEGMENT: usize = 8 << 20;

/// Runs `work`, on a new stack segment if the current one is almost full.
pub fn grow<T>(work: impl FnOnce() -> T) -> T {
    stacker::maybe_grow(RED_ZONE, SEGMENT, work)
}

/// A box for the child of a tree node. It can be cloned and dropped at any depth.
#[derive(Debug, Default)]
pub struct Child<T: Default>(Box<T>);

impl<T: Default> From<T> for Child<T> {
    fn from(value: T) -> Self {
        Child(Box::new(value))
    }
}

impl<T: Default> Deref for Child<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Default> DerefMut for Child<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T: Default + Clone> Clone for Child<T> {
    fn clone(&self) -> Self {
        grow(|| Child(self.0.clone()))
    }
}

impl<T: Default> Drop for Child<T> {
    fn drop(&mut self) {
        grow(|| *self.0 = T::default());
    }
}

/// A future that is polled through [`grow`], for recursion in asynchronous code.
pub(crate) struct Growing<'f, T>(pub Pin<Box<dyn Future<Output = T> + Send + 'f>>);

impl<T> Future for Growing<'_, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        grow(|| self.0.as_mut().poll(context))
    }
}

/// A future that is polled and dropped through [`grow`], for recursion that can be cancelled at a great depth.
pub struct Recursion<'f, T>(Option<Growing<'f, T>>);

impl<'f, T> Recursion<'f, T> {
    /// Wraps the future of one level.
    pub fn new(future: impl Future<Output = T> + Send + 'f) -> Self {
        Recursion(Some(Growing(Box::pin(future))))
    }
}

impl<T> Future for Recursion<'_, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        self.0.as_mut().map_or(Poll::Pending, |future| Pin::new(future).poll(context))
    }
}

impl<T> Drop for Recursion<'_, T> {
    fn drop(&mut self) {
        grow(|| self.0 = None);
    }
}
