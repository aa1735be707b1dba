//! Named templates from several files, which can call each other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::dialect::Dialect;
use super::parser::parse;
use super::tree::{ParsedTemplate, TemplateNode};

/// A configuration is searched once for each of its settings, so each search must be short.
const MAX_SEARCHED_NODES: usize = 2_000;

#[derive(Debug, Clone, Default)]
pub(crate) struct TemplateLibrary(BTreeMap<Box<str>, Definition>);

/// A named template, with its file's name and text for error messages.
#[derive(Debug, Clone)]
pub(super) struct Definition {
    pub file: Arc<str>,
    pub text: Arc<str>,
    pub body: Arc<Vec<TemplateNode>>,
}

impl TemplateLibrary {
    /// Adds the definitions of a file, and the text around them under the file's name. As in Go, a definition replaces
    /// an earlier one unless it is blank.
    pub(crate) fn add(&mut self, dialect: &Dialect, file: &str, text: &str) -> Result<(), String> {
        let ParsedTemplate { root, defined } = parse(dialect, file, text)?;
        let (file, text) = (Arc::<str>::from(file), Arc::<str>::from(text));
        for (name, body) in [(Box::from(&*file), Arc::new(root))].into_iter().chain(defined) {
            let is_blank = body.iter().all(|node| matches!(node, TemplateNode::Text(text) if text.trim().is_empty()));
            if !is_blank || !self.0.contains_key(&name) {
                self.0.insert(name, Definition { file: Arc::clone(&file), text: Arc::clone(&text), body });
            }
        }
        Ok(())
    }

    pub(super) fn get(&self, name: &str) -> Option<&Definition> {
        self.0.get(name)
    }

    /// Finds a template that `trees` may call, directly or through others, and that is not defined. Looks at
    /// [`MAX_SEARCHED_NODES`] nodes at most.
    pub(crate) fn find_undefined<'a>(&'a self, trees: &'a ParsedTemplate) -> Option<&'a str> {
        let (mut pending, mut seen, mut nodes_left) = (vec![&trees.root], BTreeSet::new(), MAX_SEARCHED_NODES);
        while let Some(nodes) = pending.pop() {
            for node in nodes {
                nodes_left = nodes_left.checked_sub(1)?;
                match node {
                    TemplateNode::If(branches) | TemplateNode::With(branches) => {
                        nodes_left = nodes_left.checked_sub(branches.len())?;
                        pending.extend(branches.iter().flat_map(|branch| [&branch.body, &branch.otherwise]));
                    }
                    TemplateNode::Range(branch) => pending.extend([&branch.body, &branch.otherwise]),
                    TemplateNode::Template(_, name, _) if seen.insert(name) => {
                        match trees.defined.get(name).or_else(|| Some(&self.get(name)?.body)) {
                            Some(body) => pending.push(body),
                            None => return Some(name),
                        }
                    }
                    _ => {}
                }
            }
        }
        None
    }
}
