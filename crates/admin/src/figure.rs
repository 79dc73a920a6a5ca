//! A figure that may be unknown, hidden from the user, or only a lower bound.

use std::{fmt::Display, iter::Sum, ops::Add};

use serde::{Serialize, Serializer, ser::SerializeMap as _};

use crate::text::NONE;

/// A count, a size, a rate or an age, with what is known of it.
///
/// It doesn't implement `Serialize`, because one JSON value can't say which case it is:
/// [`figure_keys!`](crate::figure_keys) writes it. A value that is only present or absent is an
/// `Option`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Figure<T> {
    Exact(T),
    /// Some parts are unknown or hidden, and the others amount to this.
    AtLeast(T),
    /// The user lacks the right to see it.
    Hidden,
    #[default]
    Unknown,
}

impl<T> Figure<T> {
    pub fn exact(self) -> Option<T> {
        match self {
            Figure::Exact(value) => Some(value),
            Figure::AtLeast(_) | Figure::Hidden | Figure::Unknown => None,
        }
    }

    /// Returns the exact value or the lower bound. Sorting and thresholds use this.
    pub fn lower_bound(self) -> Option<T> {
        match self {
            Figure::Exact(value) | Figure::AtLeast(value) => Some(value),
            Figure::Hidden | Figure::Unknown => None,
        }
    }

    /// Converts the value. `convert` must keep the order of values.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> Figure<U> {
        match self {
            Figure::Exact(value) => Figure::Exact(convert(value)),
            Figure::AtLeast(value) => Figure::AtLeast(convert(value)),
            Figure::Hidden => Figure::Hidden,
            Figure::Unknown => Figure::Unknown,
        }
    }

    /// Combines two parts of a whole, such as by their sum or their maximum. The result is exact
    /// only if both parts are.
    #[must_use]
    pub fn combine(self, other: Figure<T>, combine: impl FnOnce(T, T) -> T) -> Figure<T> {
        use Figure::{AtLeast, Exact, Hidden, Unknown};
        match (self, other) {
            (Exact(a), Exact(b)) => Exact(combine(a, b)),
            (Exact(a) | AtLeast(a), Exact(b) | AtLeast(b)) => AtLeast(combine(a, b)),
            (Exact(part) | AtLeast(part), Hidden | Unknown)
            | (Hidden | Unknown, Exact(part) | AtLeast(part)) => AtLeast(part),
            (Hidden, Hidden) => Hidden,
            (Hidden | Unknown, Hidden | Unknown) => Unknown,
        }
    }

    /// Formats the figure for a table's cell: `12`, `>=12`, or a dash.
    pub fn cell<D: Display>(self, format: impl FnOnce(T) -> D) -> String {
        match self.map(format) {
            Figure::Exact(text) => text.to_string(),
            Figure::AtLeast(text) => format!(">={text}"),
            Figure::Hidden | Figure::Unknown => NONE.to_owned(),
        }
    }
}

impl<T: Serialize + Copy> Figure<T> {
    /// Writes the keys that [`figure_keys!`](crate::figure_keys) describes.
    pub fn serialize_keys<S: Serializer>(
        &self,
        [exact, at_least, hidden]: [&str; 3],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let mut keys = serializer.serialize_map(None)?;
        keys.serialize_entry(exact, &self.exact())?;
        keys.serialize_entry(at_least, &self.lower_bound())?;
        if matches!(self, Figure::Hidden) {
            keys.serialize_entry(hidden, &true)?;
        }
        keys.end()
    }
}

impl<T> From<Option<T>> for Figure<T> {
    fn from(value: Option<T>) -> Figure<T> {
        value.map_or(Figure::Unknown, Figure::Exact)
    }
}

/// The sum of no parts is exactly zero.
impl<T: Add<Output = T> + Default> Sum for Figure<T> {
    fn sum<I: Iterator<Item = Figure<T>>>(parts: I) -> Figure<T> {
        parts.reduce(|a, b| a.combine(b, T::add)).unwrap_or(Figure::Exact(T::default()))
    }
}

/// Defines a function for each name, with which serde writes a [`Figure`] of that name:
/// `#[serde(flatten, serialize_with = "lag")]`.
///
/// `lag` is null unless the figure is exact. `lag_at_least` has the exact value, the lower bound or
/// null. `lag_hidden` is present, and true, if the user lacks the right to see the figure.
#[macro_export]
macro_rules! figure_keys {
    ($($name:ident),+) => {$(
        fn $name<T: serde::Serialize + Copy, S: serde::Serializer>(
            figure: &$crate::figure::Figure<T>,
            serializer: S,
        ) -> Result<S::Ok, S::Error> {
            let keys = [
                stringify!($name),
                concat!(stringify!($name), "_at_least"),
                concat!(stringify!($name), "_hidden"),
            ];
            figure.serialize_keys(keys, serializer)
        }
    )+};
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Figure::*, *};

    #[test]
    fn a_sum_is_exact_only_if_all_its_parts_are() {
        for (parts, expected) in [
            (&[][..], Exact(0)),
            (&[Exact(1), Exact(2)], Exact(3)),
            (&[Exact(1), AtLeast(2)], AtLeast(3)),
            (&[Unknown, Exact(1), Hidden, Exact(2)], AtLeast(3)),
            (&[Hidden, Hidden], Hidden),
            (&[Hidden, Unknown], Unknown),
        ] {
            assert_eq!(parts.iter().copied().sum::<Figure<i64>>(), expected, "{parts:?}");
        }
    }

    #[test]
    fn every_view_tells_a_lower_bound_from_an_exact_figure() {
        figure_keys!(lag);
        #[derive(Serialize)]
        struct Row {
            #[serde(flatten, serialize_with = "lag")]
            lag: Figure<i64>,
        }
        for (figure, cell, keys) in [
            (Exact(3), "3", json!({ "lag": 3, "lag_at_least": 3 })),
            (AtLeast(3), ">=3", json!({ "lag": null, "lag_at_least": 3 })),
            (Unknown, "-", json!({ "lag": null, "lag_at_least": null })),
            (Hidden, "-", json!({ "lag": null, "lag_at_least": null, "lag_hidden": true })),
        ] {
            assert_eq!(figure.cell(|lag| lag), cell);
            assert_eq!(json!(Row { lag: figure }), keys);
        }
    }
}
