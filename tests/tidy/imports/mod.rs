//! Finds the files of a crate that each of its files depends on.
//!
//! A file depends on the file that *defines* what it names, however many `use`s lie between them. A parent and its
//! child are two files like any others, and `mod child;` names nothing. An inline module is part of its file.
//!
//! Types are not inferred, so a method counts for the file of its type, and not for that of its `impl`.
//!
//! Tests, comments and method calls do not count. A `pub use` counts for the module order, but not for cycles.
//!
//! So a parent that holds a child's type forms a cycle with a child that has an `impl` of the parent's type. Put the
//! child's type and that `impl` in separate files, as `crates/kv/src/txn` does.

mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::sync::OnceLock;

use crate::parse::{Scope, Usage, parse};
use crate::tree::root;

/// The files of a crate without its tests, by module path. The path of `lib.rs` is empty.
pub(crate) type Graph = BTreeMap<String, File>;

/// A file, and the other files that it names, each with the first line that does.
#[derive(Default)]
pub(crate) struct File {
    /// The path below `src`.
    pub name: String,
    pub uses: BTreeMap<String, usize>,
    pub reexports: BTreeMap<String, usize>,
}

/// The graph of the crate in `dir`. Each crate is parsed once for all rules.
pub(crate) fn of_crate(dir: &str) -> &'static Graph {
    static GRAPHS: OnceLock<BTreeMap<PathBuf, OnceLock<Graph>>> = OnceLock::new();
    let graphs = GRAPHS.get_or_init(|| {
        let crates = fs::read_dir(root().join("crates")).unwrap();
        crates
            .map(|entry| (entry.unwrap().path(), OnceLock::new()))
            .collect()
    });
    let dir = root().join(dir);
    graphs[&dir].get_or_init(|| graph(&|file| fs::read_to_string(dir.join("src").join(file)).ok()))
}

/// The graph of a crate that consists of these files and texts.
pub(crate) fn of_sources(sources: &[(impl AsRef<str>, impl AsRef<str>)]) -> Graph {
    graph(&|file| {
        let (_, text) = sources.iter().find(|(name, _)| name.as_ref() == file)?;
        Some(text.as_ref().to_owned())
    })
}

/// Returns the text of a file below `src`, if it exists.
type Reader<'a> = &'a dyn Fn(&str) -> Option<String>;

fn graph(read: Reader<'_>) -> Graph {
    let mut loader = Loader {
        read,
        modules: Modules::default(),
        graph: Graph::new(),
    };
    loader.load("", &["lib.rs".to_owned()]);
    let Loader {
        modules, mut graph, ..
    } = loader;
    for (name, module) in &modules.by_path {
        let file = graph.get_mut(&module.file).unwrap();
        for ((path, usage), &line) in &module.scope.paths {
            for target in modules.resolve(name, path, &mut Vec::new()) {
                // Importing a module uses nothing of it yet.
                let Target::ItemOf(owner) = target else {
                    continue;
                };
                let other = &modules.by_path[owner].file;
                if *other == module.file {
                    continue;
                }
                let named = match usage {
                    Usage::Reexport => &mut file.reexports,
                    Usage::Import | Usage::Code => &mut file.uses,
                };
                let first = named.entry(other.clone()).or_insert(line);
                *first = line.min(*first);
            }
        }
    }
    graph
}

fn child_path(parent: &str, name: &str) -> String {
    if parent.is_empty() {
        name.to_owned()
    } else {
        format!("{parent}::{name}")
    }
}

/// Follows the `mod` declarations of a crate.
struct Loader<'a> {
    read: Reader<'a>,
    modules: Modules,
    graph: Graph,
}

impl Loader<'_> {
    fn load(&mut self, path: &str, candidates: &[String]) {
        let found = candidates
            .iter()
            .find_map(|name| Some((name.clone(), (self.read)(name)?)));
        let (name, text) =
            found.unwrap_or_else(|| panic!("module {path} is in none of {candidates:?}"));
        self.add(path, path, parse(&name, &text).scope);
        self.graph.insert(
            path.to_owned(),
            File {
                name,
                ..File::default()
            },
        );
    }

    fn add(&mut self, path: &str, file: &str, mut scope: Scope) {
        for (name, inline) in scope.children.drain(..) {
            let child = child_path(path, &name);
            let stem = child.replace("::", "/");
            match inline {
                Some(inner) => self.add(&child, file, inner),
                None => self.load(&child, &[format!("{stem}.rs"), format!("{stem}/mod.rs")]),
            }
        }
        for name in scope.exported_macros.drain(..) {
            self.modules.exported_macros.insert(name, path.to_owned());
        }
        // A module can be declared once for each operating system.
        let module = self.modules.by_path.entry(path.to_owned()).or_default();
        file.clone_into(&mut module.file);
        module.scope.items.extend(scope.items);
        module.scope.paths.extend(scope.paths);
        for (name, paths) in scope.imports {
            module.scope.imports.entry(name).or_default().extend(paths);
        }
    }
}

#[derive(Default)]
struct Module {
    /// The module path of the file that holds it.
    file: String,
    scope: Scope,
}

/// What a path leads to. One name can be several things, such as a module and a function.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Target<'a> {
    Module(&'a str),
    ItemOf(&'a str),
    /// Something in another crate, a variable or a generic parameter.
    Foreign,
}

/// The lookups in progress, as module and name. Globs can import each other.
type Pending<'a> = Vec<(&'a str, &'a str)>;

#[derive(Default)]
struct Modules {
    by_path: BTreeMap<String, Module>,
    /// The module that defines each exported macro.
    exported_macros: BTreeMap<String, String>,
}

impl Modules {
    /// What `path` means in the module `from`.
    fn resolve<'a>(
        &'a self,
        from: &'a str,
        path: &'a [String],
        pending: &mut Pending<'a>,
    ) -> BTreeSet<Target<'a>> {
        let mut targets = self.look_up(from, &path[0], pending);
        if targets.is_empty() {
            targets.insert(Target::Foreign);
        }
        for name in &path[1..] {
            let mut next = BTreeSet::new();
            for target in &targets {
                if let Target::Module(module) = *target {
                    let found = self.look_up(module, name, pending);
                    if found.is_empty() {
                        // A macro defines it.
                        next.insert(Target::ItemOf(module));
                    }
                    next.extend(found);
                }
            }
            if next.is_empty() {
                // The rest of the path is a variant or an associated item.
                break;
            }
            targets = next;
        }
        targets
    }

    /// What `name` means in `module`.
    fn look_up<'a>(
        &'a self,
        module: &'a str,
        name: &'a str,
        pending: &mut Pending<'a>,
    ) -> BTreeSet<Target<'a>> {
        match name {
            "crate" => [Target::Module("")].into(),
            "self" => [Target::Module(module)].into(),
            "super" => [Target::Module(
                module.rsplit_once("::").map_or("", |(parent, _)| parent),
            )]
            .into(),
            "*" => [Target::ItemOf(module)].into(),
            _ => {
                let mut found = self.defined(module, name);
                if !pending.contains(&(module, name)) {
                    pending.push((module, name));
                    self.add_imported(module, name, &mut found, pending);
                    pending.pop();
                }
                found
            }
        }
    }

    fn defined<'a>(&'a self, module: &'a str, name: &str) -> BTreeSet<Target<'a>> {
        let mut found = BTreeSet::new();
        if let Some((child, _)) = self.by_path.get_key_value(&child_path(module, name)) {
            found.insert(Target::Module(child));
        }
        if self.by_path[module].scope.items.contains(name) {
            found.insert(Target::ItemOf(module));
        }
        if module.is_empty()
            && let Some(owner) = self.exported_macros.get(name)
        {
            found.insert(Target::ItemOf(owner));
        }
        found
    }

    fn add_imported<'a>(
        &'a self,
        module: &'a str,
        name: &'a str,
        found: &mut BTreeSet<Target<'a>>,
        pending: &mut Pending<'a>,
    ) {
        let imports = &self.by_path[module].scope.imports;
        for path in imports.get(name).into_iter().flatten() {
            found.extend(self.resolve(module, path, pending));
        }
        // Any other meaning hides those of globs.
        if !found.is_empty() {
            return;
        }
        for glob in imports.get("*").into_iter().flatten() {
            for source in self.resolve(module, &glob[..glob.len() - 1], pending) {
                if let Target::Module(source) = source {
                    found.extend(self.look_up(source, name, pending));
                }
            }
        }
    }
}
