//! Reads the tree through serde.
//!
//! *Invariants:* as in Prometheus, any scalar can be text, so `007` keeps its zeros, and null is the zero value of the
//! type that is asked for. Numbers and booleans may be quoted.
//!
//! *Not here:* the limit on aliases, which the caller checks first (`tree`).

use std::cell::RefCell;

use serde::de::{DeserializeOwned, DeserializeSeed, IntoDeserializer, MapAccess, SeqAccess, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};

use super::document::{YamlKind, parse_bool, parse_float, parse_int, parse_whole};
use super::error::Mismatch;
use super::tree::{Entry, Node};

type Result<T> = std::result::Result<T, Mismatch>;

/// A scalar that was read.
pub struct Use<'a> {
    pub key: &'a str,
    pub node: &'a Node,
    /// `bool`, `String`, or the name of a newtype.
    pub type_name: &'static str,
}

pub fn from_node<T: DeserializeOwned>(node: &Node) -> Result<T> {
    T::deserialize(Reader { key: "", node, uses: None }).map_err(|e| e.at(node.position.line, ""))
}

/// Also returns what each scalar was read as. Here, a null field or item counts as missing.
pub fn from_node_with_uses<T: DeserializeOwned>(node: &Node) -> Result<(T, Vec<Use<'_>>)> {
    let uses = RefCell::default();
    let value =
        T::deserialize(Reader { key: "", node, uses: Some(&uses) }).map_err(|e| e.at(node.position.line, ""))?;
    Ok((value, uses.into_inner()))
}

#[derive(Clone, Copy)]
struct Reader<'a, 'u> {
    key: &'a str,
    node: &'a Node,
    uses: Option<&'u RefCell<Vec<Use<'a>>>>,
}

impl<'a, 'u> Reader<'a, 'u> {
    fn read<S: DeserializeSeed<'a>>(self, seed: S) -> Result<S::Value> {
        seed.deserialize(self).map_err(|e| e.at(self.node.position.line, self.key))
    }

    fn record(self, type_name: &'static str) {
        if let Some(uses) = self.uses {
            uses.borrow_mut().push(Use { key: self.key, node: self.node, type_name });
        }
    }

    fn is_missing(self, node: &Node) -> bool {
        self.uses.is_some() && node.is_null()
    }

    fn scalar<T: Default>(self, parse: fn(&str) -> Option<T>, expected: &str) -> Result<T> {
        let value = self.node.text().ok().and_then(|text| parse(text.trim()));
        value.or(self.node.is_null().then(T::default)).ok_or_else(|| self.node.expected(expected))
    }

    fn entries(self, fields: &[&str]) -> Result<Entries<'a, 'u>> {
        let mut entries = self.node.merged_entries()?;
        entries.retain(|entry| !(self.is_missing(entry.value) && fields.contains(&entry.key)));
        Ok(Entries { rest: entries.into_iter(), value: self })
    }
}

macro_rules! forward {
    ($target:ident: $($method:ident)+) => {$(
        fn $method<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
            self.$target(visitor)
        }
    )+};
}

impl<'a> Deserializer<'a> for Reader<'a, '_> {
    type Error = Mismatch;

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        match (&self.node.kind, self.node.tag()) {
            (YamlKind::List(_), _) => self.deserialize_seq(visitor),
            (YamlKind::Map(_), _) => self.deserialize_map(visitor),
            (_, "!!null") => visitor.visit_unit(),
            (_, "!!bool") => self.deserialize_bool(visitor),
            (_, "!!int") => self.deserialize_i64(visitor),
            // JSON has no infinities.
            (YamlKind::Scalar(text, _), "!!float") if parse_float(text).is_some_and(f64::is_finite) => {
                self.deserialize_f64(visitor)
            }
            _ => self.deserialize_str(visitor),
        }
    }

    fn deserialize_bool<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        self.record("bool");
        visitor.visit_bool(self.scalar(parse_bool, "true or false")?)
    }

    fn deserialize_i64<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_i64(self.scalar(parse_whole, "a whole number")?)
    }

    fn deserialize_u64<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        let parse = |text: &str| parse_int(text).or_else(|| parse_whole(text)?.try_into().ok());
        visitor.visit_u64(self.scalar(parse, "a whole number that is not negative")?)
    }

    fn deserialize_f64<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_f64(self.scalar(parse_float, "a number")?)
    }

    fn deserialize_str<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        self.record("String");
        visitor.visit_str(self.node.text()?)
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        if self.node.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(self, name: &'static str, visitor: V) -> Result<V::Value> {
        self.record(name);
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Items { rest: self.node.items()?.iter(), list: self })
    }

    fn deserialize_map<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_map(self.entries(&[])?)
    }

    fn deserialize_struct<V: Visitor<'a>>(self, _: &str, fields: &[&str], visitor: V) -> Result<V::Value> {
        visitor.visit_map(self.entries(fields)?)
    }

    fn deserialize_enum<V: Visitor<'a>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value> {
        visitor.visit_enum(self.node.text()?.into_deserializer())
    }

    forward!(deserialize_i64: deserialize_i8 deserialize_i16 deserialize_i32);
    forward!(deserialize_u64: deserialize_u8 deserialize_u16 deserialize_u32);
    forward!(deserialize_str: deserialize_string deserialize_char deserialize_identifier);
    forward_to_deserialize_any!(<V: Visitor<'a>> f32 bytes byte_buf unit unit_struct tuple tuple_struct ignored_any);
}

struct Items<'a, 'u> {
    rest: std::slice::Iter<'a, Node>,
    list: Reader<'a, 'u>,
}

impl<'a> SeqAccess<'a> for Items<'a, '_> {
    type Error = Mismatch;

    fn next_element_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        let next = self.rest.find(|node| !self.list.is_missing(node));
        next.map(|node| Reader { node, ..self.list }.read(seed)).transpose()
    }
}

struct Entries<'a, 'u> {
    rest: std::vec::IntoIter<Entry<'a>>,
    /// The value of the last key.
    value: Reader<'a, 'u>,
}

impl<'a> MapAccess<'a> for Entries<'a, '_> {
    type Error = Mismatch;

    fn next_key_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        let Some(Entry { key, line, value }) = self.rest.next() else { return Ok(None) };
        self.value = Reader { key, node: value, ..self.value };
        let locate = |e: Mismatch| Mismatch { has_value: !value.is_null(), ..e.at(line, key) };
        seed.deserialize(key.into_deserializer()).map(Some).map_err(locate)
    }

    fn next_value_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Result<S::Value> {
        self.value.read(seed)
    }
}
