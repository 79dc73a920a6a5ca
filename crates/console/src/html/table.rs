//! Tables of typed rows. Their order, filter and page are in the URL, so they need no script.

use maud::{Markup, html};
use tidelog_chart::number_format::whole;

use super::{cell::Cell, inputs, layout};
use crate::{
    page::{Section, error_box},
    visit::Visit,
};

/// The number of rows from which a table offers a filter.
const FILTER_ROWS_MIN: usize = 6;

/// A column's name in the URL, its label, and the function that finds its cell in a row.
pub(crate) type Column<R> = (&'static str, &'static str, for<'r> fn(&'r R) -> Cell<'r>);

/// The definition of a table.
pub(crate) struct Table<'c, R> {
    /// The section's anchor, and the prefix of its fields in the query.
    pub id: &'static str,
    pub title: &'static str,
    pub columns: &'c [Column<R>],
    /// The column to sort by at first, after `-` for descending order.
    pub sort: &'static str,
    pub rows_per_page: usize,
    /// What to say if there are no rows.
    pub empty: &'static str,
}

impl<R> Table<'_, R> {
    /// Renders the rows, or the error that stands in their place.
    pub fn section(&self, visit: &Visit, rows: &Section<Vec<R>>) -> Markup {
        match rows {
            Section::Shown(rows) => self.render(visit, rows),
            Section::Failed { error } => self.card(Markup::default(), error_box(visit, error)),
        }
    }

    pub fn render(&self, visit: &Visit, all: &[R]) -> Markup {
        let filter = visit.query.get(&self.field("filter"));
        let sort = Some(visit.query.get(&self.field("sort"))).filter(|key| !key.is_empty());
        let sort = sort.unwrap_or(self.sort);
        let rows = self.select(all, filter, sort);
        let pages = rows.len().div_ceil(self.rows_per_page).max(1);
        let page = visit.query.get(&self.field("page")).parse().unwrap_or(1).clamp(1, pages);
        let shown = rows.chunks(self.rows_per_page).nth(page - 1).unwrap_or_default();
        let has_filter = all.len() >= FILTER_ROWS_MIN || !filter.is_empty();
        let header = |column: &Column<R>, is_number| self.header(visit, sort, column, is_number);
        let content = html! {
            @if all.is_empty() { (layout::empty(self.empty)) }
            @else if rows.is_empty() {
                (layout::empty("no row matches. Clear the filter to see all"))
            }
            @else { (grid(self.columns, shown, header)) }
            @if pages > 1 { (self.pager(visit, page, pages, rows.len())) }
        };
        self.card(html! { @if has_filter { (self.filter_form(visit, filter)) } }, content)
    }

    fn card(&self, actions: Markup, content: Markup) -> Markup {
        html! {
            section.card id=(self.id) { div.heading { h2 { (self.title) } (actions) } (content) }
        }
    }

    fn field(&self, name: &str) -> String {
        format!("{}.{name}", self.id)
    }

    /// Filters and sorts the rows. Unknown values come last in either order.
    fn select<'r>(&self, rows: &'r [R], filter: &str, sort: &str) -> Vec<&'r R> {
        let filter = filter.trim().to_lowercase();
        let is_match = |row| self.columns.iter().any(|(_, _, cell)| cell(row).contains(&filter));
        let matching = rows.iter().filter(|row| filter.is_empty() || is_match(row));
        let key = sort.trim_start_matches('-');
        let Some((_, _, cell)) = self.columns.iter().find(|(name, ..)| *name == key) else {
            return matching.collect();
        };
        let mut rows = Vec::from_iter(matching.map(|row| (cell(row).into_value(), row)));
        rows.sort_by(|(a, _), (b, _)| {
            let order = if key == sort { a.compare(b) } else { b.compare(a) };
            a.is_unknown().cmp(&b.is_unknown()).then(order)
        });
        rows.into_iter().map(|(_, row)| row).collect()
    }

    fn header(&self, visit: &Visit, sort: &str, column: &Column<R>, is_number: bool) -> Markup {
        let (key, label, _) = column;
        let descending = format!("-{key}");
        let (order, next) = match sort {
            _ if sort == *key => (Some("ascending"), &*descending),
            _ if sort == descending => (Some("descending"), *key),
            _ => (None, if is_number { &*descending } else { *key }),
        };
        let url = visit.url_with(&[(&self.field("sort"), next), (&self.field("page"), "")]);
        html! {
            th.number[is_number] scope="col" aria-sort=[order] {
                a href={ (url) "#" (self.id) } { (label) }
            }
        }
    }

    fn filter_form(&self, visit: &Visit, filter: &str) -> Markup {
        let replaced = [self.field("filter"), self.field("page")];
        let kept = visit.query.lasting().filter(|(name, _)| replaced.iter().all(|it| it != name));
        html! {
            form.actions role="search" action={ (visit.path) "#" (self.id) } {
                (inputs::hidden(kept))
                input type="search" name=(self.field("filter")) value=(filter)
                    aria-label={ "Filter " (self.title) };
                button { "Filter" }
            }
        }
    }

    fn pager(&self, visit: &Visit, page: usize, pages: usize, rows: usize) -> Markup {
        let url = |page: usize| visit.url_with(&[(&self.field("page"), &page.to_string())]);
        html! {
            nav.pager aria-label={ "Pages of " (self.title) } {
                span.soft { "Page " (page) " of " (pages) " · " (whole(rows as f64)) " rows" }
                @if page > 1 { a.button href={ (url(page - 1)) "#" (self.id) } { "Previous" } }
                @if page < pages { a.button href={ (url(page + 1)) "#" (self.id) } { "Next" } }
            }
        }
    }
}

/// Renders all rows in their order, for a preview that has no URL.
pub(crate) fn plain<R>(columns: &[Column<R>], rows: &[R]) -> Markup {
    let header = |(_, label, _): &Column<R>, is_number: bool| {
        html! { th.number[is_number] scope="col" { (label) } }
    };
    grid(columns, &Vec::from_iter(rows), header)
}

fn grid<R>(
    columns: &[Column<R>],
    rows: &[&R],
    header: impl Fn(&Column<R>, bool) -> Markup,
) -> Markup {
    let is_number = |(_, _, cell): &Column<R>| rows.iter().any(|row| cell(row).is_number());
    let columns = Vec::from_iter(columns.iter().map(|column| (column, is_number(column))));
    html! {
        div.scroll {
            table {
                thead {
                    tr { @for (column, is_number) in &columns { (header(column, *is_number)) } }
                }
                tbody {
                    @for row in rows {
                        tr {
                            @for ((_, label, cell), is_number) in &columns {
                                td.number[*is_number] data-label=(label) { (cell(row)) }
                            }
                        }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tidelog_admin::figure::Figure;

    use super::*;
    use crate::html::cell::Unit;

    #[test]
    fn rows_are_filtered_and_sorted_with_unknown_values_last() {
        const COLUMNS: &[Column<(&str, Figure<i64>)>] =
            &[("name", "", |row| Cell::Name(row.0)), ("lag", "", |row| Unit::Count.of(row.1))];
        let table =
            Table { id: "", title: "", columns: COLUMNS, sort: "", rows_per_page: 1, empty: "" };
        let rows = [("ab", Figure::Unknown), ("B", Figure::AtLeast(10)), ("c", Figure::Exact(9))];
        for (filter, sort, expected) in [
            ("", "lag", "c B ab"),
            ("", "-lag", "B c ab"),
            ("", "no such key", "ab B c"),
            (" b", "name", "B ab"),
            ("9", "", "c"),
            ("1", "", ""),
        ] {
            let names = table.select(&rows, filter, sort).into_iter().map(|row| row.0);
            assert_eq!(Vec::from_iter(names).join(" "), expected, "{filter} {sort}");
        }
    }
}
