//! Builds the import graph of a source tree and finds its cycles.
//!
//! Works on tokens, so paths inside macro calls count, while comments, strings and `#[cfg(test)]` items do not.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// The imported names for each pair of importer and imported.
pub(crate) type Edges = BTreeMap<(String, String), BTreeSet<String>>;

/// Path segments, without `crate` if the path is absolute.
type Segments = Vec<String>;

#[derive(Default)]
struct Module {
    file: String,
    /// The path behind each name that a `use` declaration introduces.
    aliases: BTreeMap<String, Segments>,
    /// The paths of `pub use` declarations.
    exports: Vec<Segments>,
    /// All other paths, including single identifiers.
    paths: BTreeSet<Segments>,
}

#[derive(Default)]
struct Crate(BTreeMap<Segments, Module>);

/// Returns the imports between files. `sources` maps paths relative to `src` to their text.
///
/// An import of a re-exported name counts for the file that defines it, or else for the one that takes it from another
/// crate. Re-exporting a child's name is no import.
pub(crate) fn between_files(sources: &BTreeMap<String, String>) -> Edges {
    let mut krate = Crate::default();
    krate.load(sources, "lib.rs", &[]);
    let mut edges = Edges::new();
    for (at, module) in &krate.0 {
        let used = module.paths.iter().filter_map(|path| krate.resolve(at, path));
        let exported = module.exports.iter().filter_map(|path| krate.resolve(at, path));
        for (target, name) in used.chain(exported.filter(|(target, _)| !target.starts_with(at))) {
            let file = &krate.0[&target].file;
            if *file != module.file {
                edges
                    .entry((module.file.clone(), file.clone()))
                    .or_default()
                    .extend(name);
            }
        }
    }
    edges
}

impl Crate {
    fn load(&mut self, sources: &BTreeMap<String, String>, file: &str, at: &[String]) {
        let tokens = sources[file].parse().unwrap_or_else(|error| panic!("{file}: {error}"));
        self.0.entry(at.to_vec()).or_default().file = file.to_owned();
        self.scan(sources, tokens, at);
    }

    fn module(&mut self, at: &[String]) -> &mut Module {
        self.0.entry(at.to_vec()).or_default()
    }

    fn scan(&mut self, sources: &BTreeMap<String, String>, tokens: TokenStream, at: &[String]) {
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        let mut rest = tokens.as_slice();
        let mut is_public = false;
        loop {
            let (after, is_visibility) = match rest {
                [] => return,
                [hash, TokenTree::Group(attribute), item @ ..]
                    if is(hash, "#") && attribute.to_string().replace(' ', "") == "[cfg(test)]" =>
                {
                    let end = item.iter().position(|token| is(token, ";") || braces(token).is_some());
                    (&item[end.map_or(item.len(), |end| end + 1)..], false)
                }
                [arg, TokenTree::Group(_), after @ ..] | [arg, after @ ..] if is(arg, "pub") => (after, true),
                [arg, name, body, after @ ..] if is(arg, "mod") => {
                    self.scan_child(sources, at, name.to_string(), braces(body));
                    (after, false)
                }
                [arg, after @ ..] if is(arg, "use") && !after.first().is_some_and(|next| is(next, "<")) => {
                    let end = after
                        .iter()
                        .position(|token| is(token, ";"))
                        .expect("`use` ends with a semicolon");
                    self.module(at).add_use(Vec::new(), &after[..end], is_public);
                    (&after[end..], false)
                }
                // A field or method, not a path.
                [dot, TokenTree::Ident(_), after @ ..] if is(dot, ".") && !starts_with_colons(after) => (after, false),
                [TokenTree::Ident(_), ..] => {
                    let (path, after) = split_path(rest);
                    self.module(at).paths.insert(path);
                    (after, false)
                }
                [TokenTree::Group(group), after @ ..] => {
                    self.scan(sources, group.stream(), at);
                    (after, false)
                }
                [_, after @ ..] => (after, false),
            };
            (rest, is_public) = (after, is_visibility);
        }
    }

    /// Scans `mod name;`, or an inline module if it has a `body`.
    fn scan_child(
        &mut self,
        sources: &BTreeMap<String, String>,
        at: &[String],
        name: String,
        body: Option<TokenStream>,
    ) {
        let child = [at, &[name]].concat();
        if let Some(body) = body {
            self.module(&child).file = self.0[at].file.clone();
            return self.scan(sources, body, &child);
        }
        let files = [".rs", "/mod.rs"].map(|suffix| child.join("/") + suffix);
        let file = files.iter().find(|file| sources.contains_key(*file));
        self.load(
            sources,
            file.unwrap_or_else(|| panic!("found none of {files:?}")),
            &child,
        );
    }

    /// Returns the module that `path` leads to, and the item in it. `None` for local names and other crates.
    fn resolve(&self, from: &[String], path: &[String]) -> Option<(Segments, Option<String>)> {
        let mut at = from.to_vec();
        for (index, segment) in path.iter().enumerate() {
            let child = [&at[..], &path[index..=index]].concat();
            match (segment.as_str(), self.0[&at].aliases.get(segment)) {
                ("crate", _) => at.clear(),
                ("super", _) => drop(at.pop()),
                ("self", _) => {}
                // A single identifier is never a module, though a variable may have the same name.
                _ if path.len() > 1 && self.0.contains_key(&child) => at = child,
                // The second condition excludes `use name::name` from another crate.
                (_, Some(alias)) if alias[0] != *segment || self.0.contains_key(&child) => {
                    let defined = self.resolve(&at, &[alias, &path[index + 1..]].concat());
                    return defined.or_else(|| (index > 0).then(|| (at, Some(segment.clone()))));
                }
                _ => return (index > 0).then(|| (at, Some(segment.clone()))),
            }
        }
        Some((at, None))
    }
}

impl Module {
    /// Records the tree of a `use` declaration below `path`.
    fn add_use(&mut self, mut path: Segments, tree: &[TokenTree], is_public: bool) {
        let (segments, rest) = split_path(tree);
        if path.is_empty() || segments != ["self"] {
            path.extend(segments);
        }
        let alias = match rest {
            [.., TokenTree::Group(group)] => {
                let tokens: Vec<TokenTree> = group.stream().into_iter().collect();
                for branch in tokens.split(|token| is(token, ",")).filter(|branch| !branch.is_empty()) {
                    self.add_use(path.clone(), branch, is_public);
                }
                return;
            }
            [.., last] => last.to_string(),
            [] => path.last().expect("`use` names a path").clone(),
        };
        self.aliases.insert(alias, path.clone());
        if is_public {
            self.exports.push(path);
        } else {
            self.paths.insert(path);
        }
    }
}

fn is(token: &TokenTree, text: &str) -> bool {
    match token {
        TokenTree::Ident(ident) => ident == text,
        TokenTree::Punct(punct) => text.chars().eq([punct.as_char()]),
        TokenTree::Group(_) | TokenTree::Literal(_) => false,
    }
}

fn braces(token: &TokenTree) -> Option<TokenStream> {
    match token {
        TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => Some(group.stream()),
        _ => None,
    }
}

fn starts_with_colons(tokens: &[TokenTree]) -> bool {
    matches!(tokens, [first, second, ..] if is(first, ":") && is(second, ":"))
}

/// Splits off a leading `a::b::c`.
fn split_path(mut tokens: &[TokenTree]) -> (Segments, &[TokenTree]) {
    let mut path = Vec::new();
    while let [TokenTree::Ident(segment), rest @ ..] = tokens {
        path.push(segment.to_string());
        if !starts_with_colons(rest) {
            return (path, rest);
        }
        tokens = &rest[2..];
    }
    (path, tokens)
}

/// Returns the imports between the children of each module, where a directory stands for all files below it.
pub(crate) fn between_siblings(files: &Edges) -> Edges {
    let segments = |file: &str| -> Segments {
        file.trim_end_matches(".rs")
            .trim_end_matches("/mod")
            .split('/')
            .map(str::to_owned)
            .collect()
    };
    let mut edges = Edges::new();
    for (from, to) in files.keys() {
        let (importer, imported) = (segments(from), segments(to));
        if let Some(depth) = importer.iter().zip(&imported).position(|(left, right)| left != right) {
            let pair = (importer[..=depth].join("/"), imported[..=depth].join("/"));
            edges.entry(pair).or_default().insert(format!("{from} imports {to}"));
        }
    }
    edges
}

/// Describes each group of nodes that all reach each other, with the edges inside it.
pub(crate) fn cycles(edges: &Edges) -> Vec<String> {
    let mut successors: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (from, to) in edges.keys() {
        successors.entry(from).or_default().push(to);
    }
    let mut reachable: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (node, direct) in &successors {
        let (found, mut pending) = (reachable.entry(node).or_default(), direct.clone());
        while let Some(next) = pending.pop() {
            if found.insert(next) {
                pending.extend(successors.get(next).into_iter().flatten());
            }
        }
    }
    let reaches = |from: &str, to: &str| reachable.get(from).is_some_and(|found| found.contains(to));
    let mut groups: BTreeMap<Vec<&str>, String> = BTreeMap::new();
    for ((from, to), names) in edges.iter().filter(|((from, to), _)| reaches(to, from)) {
        let group = reachable[from.as_str()]
            .iter()
            .copied()
            .filter(|node| reaches(node, from))
            .collect();
        let names = Vec::from_iter(names.iter().map(String::as_str)).join(", ");
        write!(groups.entry(group).or_default(), "\n  {from} -> {to}: {names}")
            .expect("writing to a string cannot fail");
    }
    groups
        .iter()
        .map(|(group, edges)| format!("import cycle between {}:{edges}", group.join(", ")))
        .collect()
}
