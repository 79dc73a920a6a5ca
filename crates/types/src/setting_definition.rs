//! Definition, parsing and validation of settings, and the `settings!` macro that declares them.

use std::fmt::Write as _;

use crate::secret::redact;

/// The type of a setting and its valid values.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Kind {
    /// `true` or `false`, case-insensitive as in Kafka.
    Boolean,
    /// A 32-bit integer in an inclusive range.
    Int {
        /// Least value allowed.
        min: i64,
        /// Greatest value allowed.
        max: i64,
    },
    /// A 64-bit integer in an inclusive range.
    Long {
        /// Least value allowed.
        min: i64,
        /// Greatest value allowed.
        max: i64,
    },
    /// A floating-point number in an inclusive range.
    Double {
        /// Least value allowed.
        min: f64,
        /// Greatest value allowed.
        max: f64,
    },
    /// Any text.
    Text,
    /// Any text that must never be shown. The field is a [`Secret`](crate::Secret).
    Secret,
    /// Text in a custom format, which the string describes. The setting's own type parses it.
    Form(&'static str),
    /// A comma-separated list of the given words. If no words are given, any word is allowed.
    List(&'static [&'static str]),
    /// Exactly one of the given words.
    Choice(&'static [&'static str]),
}

/// One setting as help, docs and `DescribeConfigs` show it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Property {
    /// The key, Kafka's where Kafka has one.
    pub key: &'static str,
    /// Type and bounds.
    pub kind: Kind,
    /// The default value, as text.
    pub default: &'static str,
    /// A one-sentence description of the setting.
    pub doc: &'static str,
    /// Whether a broker's setting can be changed while it runs (KIP-226).
    pub dynamic: bool,
}

/// The reason why a setting was rejected, quoting the key or value as the operator wrote it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PropertyError {
    /// No setting has this key.
    #[error("unknown setting {key:?}{}", did_you_mean(*nearest))]
    Unknown {
        /// The key as the operator wrote it.
        key: String,
        /// The most similar key that exists.
        nearest: Option<&'static str>,
    },
    /// The value is not of the setting's type or lies outside its bounds.
    #[error("{key} = {value:?}: expected {expected}")]
    Invalid {
        /// The setting's key.
        key: &'static str,
        /// The value as the operator wrote it, without secrets.
        value: String,
        /// A description of the valid values.
        expected: String,
    },
}

fn did_you_mean(nearest: Option<&'static str>) -> String {
    nearest.map(|key| format!("; did you mean {key:?}?")).unwrap_or_default()
}

/// A type that a setting's text can be parsed into. The text has already been validated against its
/// [`Kind`].
pub trait PropertyValue: Sized {
    /// Parses the text. Returns `None` if it is not a valid value of the type.
    fn read(text: &str) -> Option<Self>;
}

impl PropertyValue for bool {
    fn read(text: &str) -> Option<bool> {
        let is = |word| text.eq_ignore_ascii_case(word);
        (is("true") || is("false")).then(|| is("true"))
    }
}

impl PropertyValue for String {
    fn read(text: &str) -> Option<String> {
        Some(text.to_owned())
    }
}

macro_rules! numbers {
    ($($number:ty),*) => { $(impl PropertyValue for $number {
        fn read(text: &str) -> Option<$number> { text.parse().ok() }
    })* };
}
numbers!(i32, i64, u16, u32, u64, usize, f64);

impl Property {
    /// Checks a value's text against type and bounds.
    ///
    /// # Errors
    /// [`PropertyError::Invalid`] says what was expected instead.
    pub fn check(&self, text: &str) -> Result<(), PropertyError> {
        let is_valid = match self.kind {
            Kind::Boolean => bool::read(text).is_some(),
            Kind::Int { min, max } => {
                i32::read(text).is_some_and(|n| (min..=max).contains(&i64::from(n)))
            }
            Kind::Long { min, max } => i64::read(text).is_some_and(|n| (min..=max).contains(&n)),
            Kind::Double { min, max } => f64::read(text).is_some_and(|n| n >= min && n <= max),
            Kind::Text | Kind::Secret | Kind::Form(_) => true,
            Kind::List(words) => {
                let mut items = text.split(',').map(str::trim);
                words.is_empty() || text.is_empty() || items.all(|word| words.contains(&word))
            }
            Kind::Choice(words) => words.contains(&text),
        };
        if is_valid { Ok(()) } else { Err(self.invalid(text)) }
    }

    /// Returns the stored form of a valid value. Like Kafka, this accepts booleans in any case and
    /// reports them in lower case.
    #[must_use]
    pub fn canonical(&self, text: &str) -> String {
        match self.kind {
            Kind::Boolean => text.to_ascii_lowercase(),
            _ => text.to_owned(),
        }
    }

    /// Returns whether a valid value is equivalent to the default.
    #[must_use]
    pub fn is_default(&self, text: &str) -> bool {
        match self.kind {
            Kind::Boolean => text.eq_ignore_ascii_case(self.default),
            _ => text == self.default,
        }
    }

    /// The error that names this setting, the value and what was expected.
    #[must_use]
    pub fn invalid(&self, text: &str) -> PropertyError {
        let value = redact(text);
        PropertyError::Invalid { key: self.key, value, expected: self.expected() }
    }

    /// Describes the setting's type and bounds, for error messages and help.
    #[must_use]
    pub fn expected(&self) -> String {
        let mut text = String::new();
        let written = match self.kind {
            Kind::Boolean => write!(text, "true or false"),
            Kind::Int { min, max } | Kind::Long { min, max } => {
                let number = match self.unit() {
                    Some(unit) => format!("a whole number of {unit}"),
                    None => "a whole number".to_owned(),
                };
                match max {
                    i64::MAX => write!(text, "{number}, at least {min}"),
                    _ => write!(text, "{number} from {min} to {max}"),
                }
            }
            Kind::Double { min, max } => write!(text, "a number from {min} to {max}"),
            Kind::Text | Kind::Secret => write!(text, "text"),
            Kind::Form(words) => write!(text, "{words}"),
            Kind::List([]) => write!(text, "words separated by commas"),
            Kind::List(words) => write!(text, "a comma-separated list of {}", words.join(", ")),
            Kind::Choice(words) => write!(text, "one of {}", words.join(", ")),
        };
        assert!(written.is_ok(), "writing to a String cannot fail");
        text
    }
}

impl Property {
    /// Returns the unit of a numeric setting, derived from its key's suffix, such as `.ms`.
    fn unit(&self) -> Option<&'static str> {
        let (_, last) = self.key.rsplit_once('.')?;
        let units = [
            ("bytes", "bytes"),
            ("ms", "milliseconds"),
            ("minutes", "minutes"),
            ("hours", "hours"),
        ];
        units.iter().find(|(word, _)| *word == last).map(|(_, unit)| *unit)
    }
}

/// Returns the key most similar to `key`, if it is close enough for `key` to be a typo.
#[must_use]
pub fn nearest(key: &str, properties: &[Property]) -> Option<&'static str> {
    const EDITS_MAX: usize = 3;
    // The distance is at least the difference in length. Checking that first keeps a client's long
    // key from stalling the controller.
    let length = key.chars().count();
    let known = properties.iter().map(|property| property.key);
    let similar = known.filter(|known| known.chars().count().abs_diff(length) <= EDITS_MAX);
    let near = similar.map(|known| (strsim::levenshtein(key, known), known));
    near.min().filter(|(edits, _)| *edits <= EDITS_MAX).map(|(_, key)| key)
}

/// Defines a struct of settings. Each field declares its description, key, kind and default,
/// followed by the word `dynamic` if it can be changed while the broker runs.
///
/// The struct gets `Default`, `PROPERTIES`, `set(key, text)` and `get(key)`.
#[macro_export]
macro_rules! settings {
    (@is_dynamic dynamic) => { true };
    (@is_dynamic) => { false };
    ($(#[$meta:meta])* pub struct $name:ident {
        $(
            $(#[doc = $doc:literal])+
            $field:ident: $type:ty = $key:literal, $kind:expr, $default:literal $(, $mark:ident)?;
        )*
    }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, PartialEq)]
        pub struct $name { $($(#[doc = $doc])+ pub $field: $type,)* }

        impl $name {
            /// Every setting of this struct.
            pub const PROPERTIES: &[$crate::setting_definition::Property] = &[
                $($crate::setting_definition::Property {
                    key: $key, kind: $kind, default: $default, doc: concat!($($doc),+).trim_ascii(),
                    dynamic: $crate::settings!(@is_dynamic $($mark)?),
                },)*
            ];

            /// Sets one value from text.
            ///
            /// # Errors
            /// For an unknown key, or a value outside its type or bounds.
            pub fn set(&mut self, key: &str, text: &str)
                -> Result<(), $crate::setting_definition::PropertyError> {
                use $crate::setting_definition::PropertyValue as _;
                let Some(property) = Self::PROPERTIES.iter().find(|p| p.key == key) else {
                    let nearest = $crate::setting_definition::nearest(key, Self::PROPERTIES);
                    let key = key.to_owned();
                    return Err($crate::setting_definition::PropertyError::Unknown { key, nearest });
                };
                property.check(text)?;
                match key {
                    $($key => {
                        self.$field = <$type>::read(text).ok_or_else(|| property.invalid(text))?;
                    })*
                    _ => unreachable!("the settings struct has no field for setting {key}"),
                }
                Ok(())
            }

            /// Returns a setting's value as text, or `None` for an unknown key.
            #[must_use]
            pub fn get(&self, key: &str) -> Option<String> {
                match key { $($key => Some(self.$field.to_string()),)* _ => None }
            }
        }

        impl Default for $name {
            fn default() -> Self {
                use $crate::setting_definition::PropertyValue as _;
                $name { $($field: <$type>::read($default).expect("a default must be valid"),)* }
            }
        }
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    settings! {
        /// Two settings.
        pub struct Example {
            /// An example number.
            count: u32 = "some.count", Kind::Int { min: 1, max: 9 }, "3";
            /// An example choice.
            colour: String = "colour", Kind::Choice(&["red", "green"]), "red", dynamic;
        }
    }

    #[test]
    fn every_default_passes_its_own_check() {
        for property in Example::PROPERTIES {
            assert_eq!(property.check(property.default), Ok(()), "{}", property.key);
        }
    }

    #[test]
    fn only_settings_marked_dynamic_are_dynamic() {
        assert_eq!(
            Example::PROPERTIES.iter().map(|p| p.dynamic).collect::<Vec<_>>(),
            [false, true]
        );
    }

    #[test]
    fn an_invalid_setting_is_rejected_with_its_key() {
        let mut example = Example::default();
        let cases = [
            ("some.count", "10", "some.count = \"10\": expected a whole number from 1 to 9"),
            ("colour", "blue", "colour = \"blue\": expected one of red, green"),
            ("some.cuont", "1", "unknown setting \"some.cuont\"; did you mean \"some.count\"?"),
            ("some.co", "1", "unknown setting \"some.co\"; did you mean \"some.count\"?"),
            ("some.c", "1", "unknown setting \"some.c\""),
            ("entirely.other", "1", "unknown setting \"entirely.other\""),
        ];
        for (key, value, message) in cases {
            let error = example.set(key, value).expect_err("a bad value");
            assert_eq!(error.to_string(), message);
        }
        assert_eq!(example, Example::default());
        let kind = Kind::Long { min: -1, max: i64::MAX };
        let property = Property { key: "some.age.ms", kind, ..Example::PROPERTIES[0] };
        assert_eq!(property.expected(), "a whole number of milliseconds, at least -1");
        assert_eq!(example.set("some.count", "9"), Ok(()));
        assert_eq!(example.get("some.count").as_deref(), Some("9"));
    }
}
