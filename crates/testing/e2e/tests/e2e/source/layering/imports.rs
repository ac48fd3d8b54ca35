//! Finds the import cycles between the sibling modules of each folder of a crate.
//!
//! A module depends on the modules that define the items that it names, so a re-export neither adds nor hides a
//! dependency. The items of a folder's own file count as the sibling `self`. Test code is ignored. Method calls are not
//! resolved, because that needs types.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

/// The beginnings of the attributes that mark test code. Each such attribute is one token.
const TEST_ATTRIBUTES: [&str; 3] = ["#[cfg(test)", "#[cfg(any(test,", "#[cfg(all(test,"];

/// The segments of a path.
type Segments = Vec<String>;

/// Maps each module of a folder to the siblings that it depends on.
type Graph<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Sibling modules that all depend on each other, directly or indirectly.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Cycle {
    /// The path of their parent module.
    pub folder: Segments,
    pub modules: Vec<String>,
}

#[derive(Default)]
struct Module {
    /// The module whose file contains this one.
    file: Segments,
    /// The local name and the path of each import.
    imports: Vec<(String, Segments)>,
    definitions: BTreeSet<String>,
    used_paths: BTreeSet<Segments>,
}

/// What a path refers to.
enum Target {
    Module(Segments),
    ItemIn(Segments),
}

struct Crate {
    modules: BTreeMap<Segments, Module>,
}

/// Returns the cycles of the crate whose sources are in the directory `source`.
pub fn cycles(source: &Path) -> io::Result<BTreeSet<Cycle>> {
    let mut tree = Crate { modules: BTreeMap::new() };
    let root = if source.join("lib.rs").exists() { "lib.rs" } else { "main.rs" };
    tree.read(&[], &source.join(root), source)?;
    let mut cycles = BTreeSet::new();
    for (folder, graph) in tree.graphs() {
        let closure: Graph<'_> = graph.keys().map(|module| (*module, reachable(&graph, module))).collect();
        for (module, targets) in closure.iter().filter(|(module, targets)| targets.contains(*module)) {
            let mutual = targets.iter().filter(|other| closure.get(*other).is_some_and(|back| back.contains(module)));
            cycles.insert(Cycle { folder: folder.to_vec(), modules: mutual.map(ToString::to_string).collect() });
        }
    }
    Ok(cycles)
}

fn reachable<'a>(graph: &Graph<'a>, start: &'a str) -> BTreeSet<&'a str> {
    let mut visited = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(module) = pending.pop() {
        pending.extend(graph.get(module).into_iter().flatten().copied().filter(|target| visited.insert(*target)));
    }
    visited
}

impl Crate {
    /// Reads the module `at` from `file`, and its children from `directory`.
    fn read(&mut self, at: &[String], file: &Path, directory: &Path) -> io::Result<()> {
        self.parse(at, at, &tokenize(&fs::read_to_string(file)?), directory)
    }

    fn parse(&mut self, at: &[String], file: &[String], tokens: &[&str], directory: &Path) -> io::Result<()> {
        let mut module = Module { file: file.to_vec(), ..Module::default() };
        let mut position = 0;
        let mut depth = 0;
        while position < tokens.len() {
            let (before, rest) = tokens.split_at(position);
            position += match rest {
                [attribute, item @ ..] if attribute.starts_with("#[") => 1 + item_length(item),
                ["mod", name, ";", ..] => {
                    let folder = directory.join(name);
                    let flat = directory.join(format!("{name}.rs"));
                    self.read(&join(at, name), &if flat.exists() { flat } else { folder.join("mod.rs") }, &folder)?;
                    3
                }
                ["mod", name, "{", ..] => {
                    let length = item_length(rest);
                    self.parse(&join(at, name), file, &rest[3..length - 1], &directory.join(name))?;
                    length
                }
                ["use", first, ..] if is_word(first) => {
                    let mut imports = vec![];
                    let length = parse_use(&rest[1..], &[], &mut imports);
                    if !matches!(before, [.., "pub" | ")"]) {
                        module.used_paths.extend(imports.iter().map(|(_, path)| path.clone()));
                    }
                    module.imports.extend(imports);
                    1 + length
                }
                [first, ..] if is_word(first) => module.add_path(before, rest, depth == 0),
                _ => {
                    depth += i32::from(rest[0] == "{") - i32::from(rest[0] == "}");
                    1
                }
            };
        }
        self.modules.insert(at.to_vec(), module);
        Ok(())
    }

    /// Resolves a path in the module `at`. `active` holds the lookups in progress, because glob imports can be mutual.
    fn resolve(&self, at: &[String], path: &[String], active: &[Segments]) -> Option<Target> {
        let mut at = at.to_vec();
        for (position, name) in path.iter().enumerate() {
            match self.look_up(&at, name, position + 1 == path.len(), active) {
                Some(Target::Module(module)) => at = module,
                None if position > 0 && active.is_empty() && !at.is_empty() => {
                    // Unless the name comes from another crate, a macro defines it.
                    let is_imported = self.modules[&at].imports.iter().any(|(local, _)| local == name || local == "*");
                    return (!is_imported).then_some(Target::ItemIn(at));
                }
                other => return other,
            }
        }
        Some(Target::Module(at))
    }

    fn look_up(&self, at: &[String], name: &str, is_last: bool, active: &[Segments]) -> Option<Target> {
        let module = &self.modules[at];
        let child = join(at, name);
        let is_child = self.modules.contains_key(&child);
        match name {
            "crate" => return Some(Target::Module(vec![])),
            "super" => return Some(Target::Module(at.split_last()?.1.to_vec())),
            "self" | "*" => return Some(Target::Module(at.to_vec())),
            _ if is_child && !is_last => return Some(Target::Module(child)),
            _ if module.definitions.contains(name) => return Some(Target::ItemIn(at.to_vec())),
            _ if active.contains(&child) => return None,
            _ => {}
        }
        let active = [active, std::slice::from_ref(&child)].concat();
        if let Some((_, path)) = module.imports.iter().find(|(local, _)| local == name) {
            return self.resolve(at, path, &active);
        }
        if is_child {
            return Some(Target::Module(child));
        }
        module.imports.iter().filter(|(local, _)| local == "*").find_map(|(_, glob)| {
            let Target::Module(source) = self.resolve(at, glob, &active)? else { return None };
            self.look_up(&source, name, true, &active)
        })
    }

    /// Returns the graph of each folder. A dependency belongs to the innermost folder that contains both files.
    fn graphs(&self) -> BTreeMap<&[String], Graph<'_>> {
        let mut graphs = BTreeMap::<&[String], Graph<'_>>::new();
        for (at, module) in &self.modules {
            for path in &module.used_paths {
                let Some(Target::ItemIn(owner)) = self.resolve(at, path, &[]) else { continue };
                let files = [&module.file, &self.modules[&owner].file];
                let depth = files[0].iter().zip(files[1]).take_while(|(a, b)| a == b).count();
                let [from, to] = files.map(|file| file.get(depth).map_or("self", String::as_str));
                if from != to {
                    graphs.entry(&module.file[..depth]).or_default().entry(from).or_default().insert(to);
                }
            }
        }
        graphs
    }
}

impl Module {
    /// Records the definition or the path with which `rest` starts. Returns its number of tokens.
    fn add_path(&mut self, before: &[&str], rest: &[&str], is_top_level: bool) -> usize {
        let length =
            1 + 2 * rest[1..].chunks(2).take_while(|pair| matches!(pair, ["::", name] if is_word(name))).count();
        let is_definition = matches!(before, [.., "struct" | "enum" | "trait" | "type" | "fn" | "const" | "static"])
            && !matches!(before, [.., "'", _]);
        let is_variable = !rest[0].starts_with(char::is_uppercase) && !matches!(rest, [_, "(" | "!" | "::", ..]);
        if is_definition {
            // A public type inside braces is the argument of a macro that defines it.
            let is_visible = is_top_level || matches!(before, [.., "pub" | ")", "struct" | "enum"]);
            self.definitions.extend(is_visible.then(|| rest[0].to_owned()));
        } else if !is_variable && !matches!(before, [.., "." | "::"]) {
            self.used_paths.insert(rest[..length].iter().step_by(2).map(ToString::to_string).collect());
        }
        length
    }
}

/// Splits code into words, literals and symbols, and drops the comments.
fn tokenize(mut text: &str) -> Vec<&str> {
    let mut tokens = vec![];
    loop {
        text = text.trim_ascii_start();
        let through = |start: usize, end: &str| text[start..].find(end).map_or(text.len(), |at| start + at + end.len());
        let bytes = text.as_bytes();
        let length = match bytes {
            [] => return tokens,
            [b'/', kind @ (b'/' | b'*'), ..] => {
                text = &text[through(2, if *kind == b'/' { "\n" } else { "*/" })..];
                continue;
            }
            [b'r', rest @ ..] | [b'b', b'r', rest @ ..] if matches!(rest, [b'"', ..] | [b'#', b'"' | b'#', ..]) => {
                let hashes = rest.iter().take_while(|byte| **byte == b'#').count();
                through(through(0, "\""), &format!("\"{}", "#".repeat(hashes)))
            }
            [quote @ b'"', ..] | [quote @ b'\'', b'\\' | 0x80.., ..] | [quote @ b'\'', _, b'\'', ..] => {
                let mut end = 1;
                while bytes[end] != *quote {
                    end += if bytes[end] == b'\\' { 2 } else { 1 };
                }
                end + 1
            }
            [b'#', ..] if TEST_ATTRIBUTES.iter().any(|attribute| text.starts_with(attribute)) => through(0, "]"),
            [b':', b':', ..] => 2,
            _ => bytes
                .iter()
                .position(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_')
                .unwrap_or(text.len())
                .max(1),
        };
        let (token, rest) = text.split_at(length);
        tokens.push(token);
        text = rest;
    }
}

fn is_word(token: &str) -> bool {
    matches!(token.as_bytes(), [b'a'..=b'z' | b'A'..=b'Z' | b'_', ..])
}

fn join(path: &[String], name: &str) -> Segments {
    path.iter().cloned().chain([name.to_owned()]).collect()
}

/// Returns the number of tokens of the item, field or statement with which `tokens` starts.
fn item_length(tokens: &[&str]) -> usize {
    let mut depth = 0;
    let mut may_be_generic = false;
    for (position, token) in tokens.iter().enumerate() {
        match (*token, depth) {
            ("fn" | "impl" | "struct" | "type", _) => may_be_generic = true,
            ("(" | "[" | "{", _) => depth += 1,
            (")" | "]" | "}", 0) => return position,
            ("}", 1) | (";", 0) => return position + 1,
            (",", 0) if !may_be_generic => return position + 1,
            (")" | "]" | "}", _) => depth -= 1,
            _ => {}
        }
    }
    tokens.len()
}

/// Adds the imports of the `use` tree with which `tokens` starts. Returns its number of tokens.
fn parse_use(tokens: &[&str], prefix: &[String], imports: &mut Vec<(String, Segments)>) -> usize {
    if tokens[0] == "{" {
        let mut position = 1;
        while tokens[position] != "}" {
            position += if tokens[position] == "," { 1 } else { parse_use(&tokens[position..], prefix, imports) };
        }
        return position + 1;
    }
    let path = if tokens[0] == "self" && !prefix.is_empty() { prefix.to_vec() } else { join(prefix, tokens[0]) };
    let (local, length) = match tokens[1] {
        "::" => return 2 + parse_use(&tokens[2..], &path, imports),
        "as" => (tokens[2].to_owned(), 3),
        _ => (path[path.len() - 1].clone(), 1),
    };
    imports.push((local, path));
    length
}
