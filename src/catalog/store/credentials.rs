//! The credentials that the clients of the object stores do not read themselves.
//!
//! *Invariants:* an identity that the operator has named is used, or is an error. The machine's never replaces it.
//! No error has a secret.
//!
//! *Not here:* keys in the environment, and the roles of pods and machines, which `object_store` finds.

pub(super) mod aws;
pub(super) mod google;

/// Gives the value of an environment variable, unless it is empty.
type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

fn failure(reason: impl Into<String>) -> object_store::Error {
    object_store::Error::Generic { store: "credentials", source: reason.into().into() }
}
