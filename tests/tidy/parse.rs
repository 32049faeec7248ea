//! Parses one source file into the facts that the rules need. Code that only tests or rustdoc compile is left out.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{Spacing, Span, TokenStream, TokenTree};
use syn::punctuated::Punctuated;
use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Attribute, Ident, Meta, Token, UseTree, Visibility};

/// Where a path stands.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Usage {
    Code,
    Import,
    /// In a `use` with any form of `pub`.
    Reexport,
}

/// A path as it is written. That of a glob ends with `*`.
pub(crate) type Segments = Vec<String>;

/// The contents of a module. What a function declares or imports counts for the whole module.
#[derive(Default)]
pub(crate) struct Scope {
    /// The names of its items, other than modules.
    pub items: BTreeSet<String>,
    /// The names that `use` binds, and their paths. Globs have the name `*`.
    pub imports: BTreeMap<String, Vec<Segments>>,
    /// Each path that it names, with the first line that does.
    pub paths: BTreeMap<(Segments, Usage), usize>,
    /// The macros that `#[macro_export]` places in the crate's root.
    pub exported_macros: Vec<String>,
    /// Its child modules. `None` stands for one in a file of its own.
    pub children: Vec<(String, Option<Scope>)>,
}

/// A parsed file.
#[derive(Default)]
pub(crate) struct Parsed {
    pub scope: Scope,
    /// The number of lines that were left out.
    pub test_lines: usize,
    /// The first line with the keyword `unsafe`.
    pub first_unsafe: Option<usize>,
}

/// Parses `text`. Panics with `file` and the line if it is not Rust.
pub(crate) fn parse(file: &str, text: &str) -> Parsed {
    let syntax = syn::parse_file(text)
        .unwrap_or_else(|error| panic!("{file}:{}: {error}", error.span().start().line));
    let mut parsed = Parsed::default();
    if !parsed.skips(&syntax.attrs, &syntax) {
        parsed.visit_file(&syntax);
    }
    parsed
}

/// Whether a `cfg` condition can hold only in tests or in rustdoc.
fn requires_test(condition: &Meta) -> bool {
    let Meta::List(list) = condition else {
        return condition.path().is_ident("test") || condition.path().is_ident("doc");
    };
    let Ok(operands) = list.parse_args_with(Punctuated::<Meta, Token![,]>::parse_terminated) else {
        return false;
    };
    if list.path.is_ident("any") {
        return operands.iter().all(requires_test);
    }
    !list.path.is_ident("not") && operands.iter().any(requires_test)
}

impl Parsed {
    /// Whether `node` is left out. If so, counts its lines.
    fn skips(&mut self, attributes: &[Attribute], node: &dyn Spanned) -> bool {
        let is_test = attributes
            .iter()
            .any(|attribute| attribute.path().is_ident("cfg") && requires_test(&attribute.meta));
        if is_test {
            let span = node.span();
            self.test_lines += span.end().line - span.start().line + 1;
        }
        is_test
    }

    fn define(&mut self, name: &Ident) {
        self.scope.items.insert(name.to_string());
    }

    fn add_path(&mut self, path: Segments, usage: Usage, span: Span) {
        self.scope
            .paths
            .entry((path, usage))
            .or_insert_with(|| span.start().line);
    }

    fn add_unsafe(&mut self, span: Option<Span>) {
        if let Some(span) = span {
            self.first_unsafe.get_or_insert(span.start().line);
        }
    }

    fn add_use(&mut self, tree: &UseTree, mut path: Segments, usage: Usage) {
        let (last, alias) = match tree {
            UseTree::Path(step) => {
                path.push(step.ident.to_string());
                return self.add_use(&step.tree, path, usage);
            }
            UseTree::Group(group) => {
                for branch in &group.items {
                    self.add_use(branch, path.clone(), usage);
                }
                return;
            }
            UseTree::Name(leaf) => (leaf.ident.to_string(), None),
            UseTree::Rename(leaf) => (leaf.ident.to_string(), Some(leaf.rename.to_string())),
            UseTree::Glob(_) => ("*".to_owned(), None),
        };
        // A final `self` stays in the path, because it selects the module and not a function of the same name.
        path.push(last);
        let name =
            alias.unwrap_or_else(|| path.iter().rfind(|name| *name != "self").unwrap().clone());
        self.scope
            .imports
            .entry(name)
            .or_default()
            .push(path.clone());
        self.add_path(path, usage, tree.span());
    }

    /// Finds paths in the arguments or the body of a macro, whose grammar is unknown.
    fn add_tokens(&mut self, tokens: TokenStream) {
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        let mut rest = tokens.as_slice();
        while let [token, after @ ..] = rest {
            rest = after;
            match token {
                TokenTree::Group(group) => self.add_tokens(group.stream()),
                TokenTree::Ident(word) if word == "unsafe" => self.add_unsafe(Some(word.span())),
                TokenTree::Ident(first) => {
                    let mut path = vec![first.to_string()];
                    while let Some([TokenTree::Ident(next), after @ ..]) = after_separator(rest) {
                        path.push(next.to_string());
                        rest = after;
                    }
                    if let Some([branches, ..]) = after_separator(rest)
                        && let Ok(tree) = syn::parse2(branches.clone().into())
                    {
                        self.add_use(&tree, path, Usage::Import);
                    } else {
                        self.add_path(path, Usage::Code, first.span());
                    }
                }
                _ => {}
            }
        }
    }

    fn add_module(&mut self, module: &syn::ItemMod) {
        let outer = std::mem::take(&mut self.scope);
        visit::visit_item_mod(self, module);
        let inner = std::mem::replace(&mut self.scope, outer);
        let inline = module.content.is_some().then_some(inner);
        self.scope.children.push((module.ident.to_string(), inline));
    }
}

/// The tokens after a leading `::`.
fn after_separator(tokens: &[TokenTree]) -> Option<&[TokenTree]> {
    let [TokenTree::Punct(first), TokenTree::Punct(second), rest @ ..] = tokens else {
        return None;
    };
    let is_separator =
        first.as_char() == ':' && first.spacing() == Spacing::Joint && second.as_char() == ':';
    is_separator.then_some(rest)
}

/// Visits each kind of node unless it is left out, and first runs the expression after `=>`.
macro_rules! visit_product {
    ($this:ident, $node:ident; $($method:ident($kind:ident) $(=> $action:expr)?;)*) => {$(
        fn $method(&mut $this, $node: &syn::$kind) {
            if !$this.skips(&$node.attrs, $node) {
                $($action;)?
                visit::$method($this, $node);
            }
        }
    )*};
}

impl Visit<'_> for Parsed {
    visit_product! {
        self, node;
        visit_item_const(ItemConst) => self.define(&node.ident);
        visit_item_enum(ItemEnum) => self.define(&node.ident);
        visit_item_fn(ItemFn) => self.define(&node.sig.ident);
        visit_item_static(ItemStatic) => self.define(&node.ident);
        visit_item_struct(ItemStruct) => self.define(&node.ident);
        visit_item_trait(ItemTrait) => self.define(&node.ident);
        visit_item_type(ItemType) => self.define(&node.ident);
        visit_item_union(ItemUnion) => self.define(&node.ident);
        visit_item_impl(ItemImpl) => self.add_unsafe(node.unsafety.as_ref().map(|word| word.span));
        visit_item_foreign_mod(ItemForeignMod) => self.add_unsafe(node.unsafety.as_ref().map(|word| word.span));
        visit_expr_unsafe(ExprUnsafe) => self.add_unsafe(Some(node.unsafe_token.span));
        visit_impl_item_const(ImplItemConst);
        visit_impl_item_fn(ImplItemFn);
        visit_trait_item_fn(TraitItemFn);
        visit_field(Field);
        visit_field_value(FieldValue);
        visit_variant(Variant);
        visit_arm(Arm);
        visit_local(Local);
        visit_stmt_macro(StmtMacro);
        visit_expr_block(ExprBlock);
        visit_expr_call(ExprCall);
        visit_expr_if(ExprIf);
        visit_expr_method_call(ExprMethodCall);
    }

    fn visit_item_mod(&mut self, node: &syn::ItemMod) {
        if !self.skips(&node.attrs, node) {
            self.add_module(node);
        }
    }

    fn visit_item_use(&mut self, node: &syn::ItemUse) {
        if self.skips(&node.attrs, node) || node.leading_colon.is_some() {
            return;
        }
        let usage = match node.vis {
            Visibility::Inherited => Usage::Import,
            _ => Usage::Reexport,
        };
        self.add_use(&node.tree, Vec::new(), usage);
    }

    fn visit_item_macro(&mut self, node: &syn::ItemMacro) {
        if self.skips(&node.attrs, node) {
            return;
        }
        if let Some(name) = &node.ident {
            self.define(name);
            if node
                .attrs
                .iter()
                .any(|attribute| attribute.path().is_ident("macro_export"))
            {
                self.scope.exported_macros.push(name.to_string());
            }
        }
        self.visit_macro(&node.mac);
    }

    fn visit_macro(&mut self, node: &syn::Macro) {
        self.visit_path(&node.path);
        self.add_tokens(node.tokens.clone());
    }

    fn visit_signature(&mut self, node: &syn::Signature) {
        if let syn::Safety::Unsafe(word) = &node.safety {
            self.add_unsafe(Some(word.span));
        }
        visit::visit_signature(self, node);
    }

    fn visit_path(&mut self, node: &syn::Path) {
        if node.leading_colon.is_none() {
            let path = node
                .segments
                .iter()
                .map(|segment| segment.ident.to_string())
                .collect();
            self.add_path(path, Usage::Code, node.segments[0].ident.span());
        }
        visit::visit_path(self, node);
    }

    /// A pattern of one capitalized word names a constant or a variant.
    fn visit_pat_ident(&mut self, node: &syn::PatIdent) {
        let name = node.ident.to_string();
        if name.starts_with(char::is_uppercase) {
            self.add_path(vec![name], Usage::Code, node.ident.span());
        }
        visit::visit_pat_ident(self, node);
    }

    // The paths in `pub(in ...)` and in attributes use nothing.
    fn visit_visibility(&mut self, _: &Visibility) {}
    fn visit_attribute(&mut self, _: &Attribute) {}
}
