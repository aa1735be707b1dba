//! Deserialisers that tell an empty key from a missing one. Commenting out the last element of a collection leaves a
//! null, which serde would read as a missing key.
//!
//! *Invariants:* with `present` and `list`, a key that is present gives `Some`.
//!
//! *Not here:* what the keys mean (`file`, `grants`).

use std::fmt;

use serde::de::{Error, IgnoredAny, IntoDeserializer, MapAccess, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};

/// Reads null as an empty value.
pub(super) fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(de: D) -> Result<Option<T>, D::Error> {
    T::deserialize(de).map(Some)
}

/// Reads a list of names without its empty elements. Null, `""` and `{}` are empty lists: rejecting them would leave
/// the previous list in force.
pub(super) fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(de: D) -> Result<Option<Vec<T>>, D::Error> {
    let names = de.deserialize_any(Names)?;
    names.into_iter().map(|name| T::deserialize(name.into_deserializer())).collect::<Result<_, _>>().map(Some)
}

struct Names;

impl<'de> Visitor<'de> for Names {
    type Value = Vec<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let mut names = Vec::new();
        while let Some(name) = list.next_element::<Option<String>>()? {
            names.extend(name.filter(|name| !name.is_empty()));
        }
        Ok(names)
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(Vec::new())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        if text.is_empty() { Ok(Vec::new()) } else { Err(E::invalid_type(Unexpected::Str(text), &self)) }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        match map.next_key::<IgnoredAny>()? {
            None => Ok(Vec::new()),
            Some(_) => Err(Error::invalid_type(Unexpected::Map, &self)),
        }
    }
}
