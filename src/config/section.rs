//! The `section!` macro: a struct of settings that can be listed, set by name, checked and documented.
//!
//! *Invariants:* each setting is defined once, with its default, range and documentation. Flags, YAML keys, checks and
//! `docs/configuration.md` are derived from that definition.

use crate::value::SettingValue;

/// One setting, as passed to a visitor.
pub struct Setting<'a> {
    /// Dotted path, as in a file: `query.timeout`.
    pub key: String,
    /// The setting's doc comment.
    pub doc: &'static str,
    pub value: &'a mut dyn SettingValue,
    /// The allowed minimum and maximum, formatted.
    pub bound: Option<(String, String)>,
    /// Whether the current value is in range.
    pub is_in_range: bool,
}

/// A struct of settings.
pub trait SettingsSection {
    /// Calls `visitor` for every setting, in definition order; keys begin with `prefix`.
    fn visit(&mut self, prefix: &str, visitor: &mut dyn FnMut(Setting<'_>));
    /// Calls `visitor` with the key and documentation of every nested section.
    fn sections(visitor: &mut dyn FnMut(&'static str, &'static str));
}

/// Defines a struct of settings: `name[ as "key"]: Type = default[, within min, max];`, then nested `sections`, then
/// under `structured` the maps and nested structs that only the file can set.
macro_rules! section {
    (
        $(#[doc = $doc:literal])+
        pub struct $name:ident {
            $(
                $(#[doc = $fdoc:literal])+
                $field:ident $(as $key:literal)?: $ty:ty = $default:expr $(, within $min:expr, $max:expr)?;
            )*
        }
        $(sections { $($(#[doc = $sdoc:literal])+ $sub:ident: $subty:ty;)* })?
        $(structured { $($(#[doc = $odoc:literal])+ $other:ident: $oty:ty;)* })?
    ) => {
        $(#[doc = $doc])+
        #[derive(Debug, Clone, PartialEq)]
        pub struct $name {
            $($(#[doc = $fdoc])+ pub $field: $ty,)*
            $($($(#[doc = $sdoc])+ pub $sub: $subty,)*)?
            $($($(#[doc = $odoc])+ pub $other: $oty,)*)?
        }

        impl Default for $name {
            fn default() -> Self {
                Self {
                    $($field: $default,)*
                    $($($sub: <$subty>::default(),)*)?
                    $($($other: <$oty>::default(),)*)?
                }
            }
        }

        impl $crate::section::SettingsSection for $name {
            fn visit(&mut self, prefix: &str, visitor: &mut dyn FnMut($crate::section::Setting<'_>)) {
                $(
                    #[allow(unused_mut, unused_assignments)]
                    let (mut bound, mut is_in_range) = (None, true);
                    $(
                        let (min, max): ($ty, $ty) = ($min, $max);
                        is_in_range = (&min..=&max).contains(&&self.$field);
                        bound = Some((
                            $crate::value::SettingValue::show(&min),
                            $crate::value::SettingValue::show(&max),
                        ));
                    )?
                    visitor($crate::section::Setting {
                        key: format!("{prefix}{}", [$($key,)? stringify!($field)][0]),
                        doc: concat!($($fdoc, "\n"),+),
                        value: &mut self.$field,
                        bound,
                        is_in_range,
                    });
                )*
                $($(
                    $crate::section::SettingsSection::visit(
                        &mut self.$sub,
                        &format!("{prefix}{}.", stringify!($sub)),
                        visitor,
                    );
                )*)?
            }

            fn sections(visitor: &mut dyn FnMut(&'static str, &'static str)) {
                $($(visitor(stringify!($sub), concat!($($sdoc, "\n"),+));)*)?
                let _ = visitor;
            }
        }
    };
}

pub(crate) use section;
