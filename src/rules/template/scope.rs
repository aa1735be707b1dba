//! The variables that the parser knows at one place in a template.

use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct Scope {
    /// In order of declaration.
    stack: Vec<Box<str>>,
    /// The same names. Searching the stack would make parsing quadratic.
    names: BTreeSet<Box<str>>,
}

impl Scope {
    pub(super) fn contains(&self, name: &str) -> bool {
        name == "$" || self.names.contains(name)
    }

    pub(super) fn declare(&mut self, name: &str) {
        if self.names.insert(name.into()) {
            self.stack.push(name.into());
        }
    }

    pub(super) fn mark(&self) -> usize {
        self.stack.len()
    }

    /// Forgets the variables declared since [`Self::mark`].
    pub(super) fn leave(&mut self, mark: usize) {
        for name in self.stack.drain(mark..) {
            self.names.remove(&name);
        }
    }
}
