//! Renders one line chart as SVG that is readable without colour or JavaScript.
//!
//! Colours and sizes are CSS classes; `chart.css` defines them for light and dark themes.

use std::{collections::BTreeMap, fmt::Write as _};

use maud::{Markup, html};

use crate::{axis::Axis, number_format::measured};

/// The number of distinguishable line colours. Further lines reuse them.
const COLOURS: usize = 8;
/// The width of a chart, in SVG units.
pub const WIDTH: f64 = 560.0;
/// The height of a chart, in SVG units.
pub const HEIGHT: f64 = 308.0;
const LEFT: f64 = 54.0;
const RIGHT: f64 = WIDTH - 16.0;
const TOP: f64 = 38.0;
const BOTTOM: f64 = HEIGHT - 44.0;

/// A line chart: its title, axes and data series.
#[derive(Debug, Clone)]
pub struct Chart {
    /// What the chart shows.
    pub title: String,
    /// A caption that explains how to read the chart.
    pub note: String,
    /// The horizontal axis.
    pub x: Axis,
    /// The vertical axis.
    pub y: Axis,
    /// The data series, in drawing order.
    pub lines: Vec<Line>,
    /// The start position and label of each section of the x axis.
    pub sections: Vec<(f64, String)>,
}

/// One data series of a chart.
#[derive(Debug, Clone)]
pub struct Line {
    /// The name in the legend.
    pub name: String,
    /// The colour index. Related lines share a colour.
    pub colour: usize,
    /// How the line is drawn.
    pub style: Style,
    /// The (x, y) points in drawing order. A missing y leaves a gap in the line.
    pub points: Vec<(f64, Option<f64>)>,
    /// Labels beside the points, for curves whose x is not monotonic. Either empty or one per
    /// point.
    pub labels: Vec<String>,
}

/// The stroke style of a line, apart from its colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// A solid line.
    Plain,
    /// A dashed line.
    Dashed,
    /// A solid line with a marker at each point.
    Marked,
}

impl Chart {
    /// Returns whether the chart has no points to draw.
    pub fn is_empty(&self) -> bool {
        let points = |line: &Line| line.points.iter().filter(|point| point.1.is_some()).count();
        self.lines.iter().all(|line| points(line) == 0)
    }

    /// Renders the chart for an HTML page, with its caption, legend and tooltips.
    pub fn figure(&self) -> Markup {
        html! {
            figure {
                figcaption {
                    (self.title)
                    @if !self.note.is_empty() { small { (self.note) } }
                }
                @if self.lines.len() > 1 { (self.legend()) }
                svg class="chart" viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } role="img"
                    aria-label=(self.title) { (self.draw()) (self.draw_values()) }
            }
        }
    }

    /// Renders the legend. If the lines differ in colour, dashed lines are omitted, because each
    /// has a solid line of the same colour.
    fn legend(&self) -> Markup {
        let coloured = self.lines.iter().any(|line| line.colour != self.lines[0].colour);
        let named = |line: &&Line| !(coloured && line.style == Style::Dashed);
        html! {
            ul class="legend" {
                @for line in self.lines.iter().filter(named) {
                    li {
                        (line.key()) (line.name)
                    }
                }
            }
        }
    }

    /// Renders the axes, lines and point labels within [`WIDTH`] by [`HEIGHT`].
    pub fn draw(&self) -> Markup {
        html! {
            (self.draw_frame())
            @for line in &self.lines { (self.draw_line(line)) }
            @for (x, y, label) in self.labels() {
                text class="tick" x=(x - 7.0) y=(y - 6.0) text-anchor="end" { (label) }
            }
        }
    }

    fn draw_frame(&self) -> Markup {
        html! {
            @for (at, text) in &self.y.ticks {
                @let y = self.y(*at);
                path class="grid" d={ "M" (LEFT) "," (y) "H" (RIGHT) } {}
                text class="tick" x=(LEFT - 6.0) y=(y + 4.0) text-anchor="end" { (text) }
            }
            @for (at, text) in &self.x.ticks {
                @let x = self.x(*at);
                path class="grid" d={ "M" (x) "," (BOTTOM) "v5" } {}
                @let too_long = x == RIGHT && text.len() > 4;
                @let (x, anchor) = if too_long { (WIDTH, "end") } else { (x, "middle") };
                text class="tick" x=(x) y=(BOTTOM + 18.0) text-anchor=(anchor) { (text) }
            }
            @for (at, text) in &self.sections {
                @let x = self.x(*at);
                path class="part" d={ "M" (x) "," (TOP) "V" (BOTTOM) } {}
                text class="part" x=(x + 2.0) y=(TOP - 6.0) { (text) }
            }
            text class="axis" x="4" y="14" { (self.y.name) }
            text class="axis" x=(RIGHT) y=(HEIGHT - 8.0) text-anchor="end" { (self.x.name) }
        }
    }

    fn draw_line(&self, line: &Line) -> Markup {
        let mut path = String::new();
        let mut pen = 'M';
        for &(x, y) in &line.points {
            let Some(y) = y else {
                pen = 'M';
                continue;
            };
            let _ = write!(path, "{pen}{},{}", self.x(x), self.y(y));
            pen = 'L';
        }
        // A point between two gaps has no line, so it needs a marker in any style.
        let runs = line.points.split(|(_, y)| y.is_none());
        let marked = runs.filter(|run| line.style == Style::Marked || run.len() == 1);
        html! {
            path class=(line.class()) d=(path) {}
            @for (x, y) in marked.flatten().filter_map(|(x, y)| Some((*x, (*y)?))) {
                (mark(line.colour, self.x(x), self.y(y)))
            }
        }
    }

    /// Returns the position and text of each point label, skipping labels that would overlap an
    /// earlier one.
    fn labels(&self) -> Vec<(f64, f64, &str)> {
        let mut labels: Vec<(f64, f64, &str)> = Vec::new();
        for line in &self.lines {
            for ((x, y), label) in line.points.iter().zip(&line.labels) {
                let (x, y) = (self.x(*x), y.map_or(BOTTOM, |y| self.y(y)));
                let covers =
                    |(a, b, _): &(f64, f64, &str)| (a - x).abs() < 26.0 && (b - y).abs() < 13.0;
                if !labels.iter().any(covers) {
                    labels.push((x, y, label));
                }
            }
        }
        labels
    }

    /// Renders the hover tooltips: a vertical strip for each x that shows its values. Renders
    /// nothing if the points are already labelled.
    fn draw_values(&self) -> Markup {
        if self.lines.iter().any(|line| !line.labels.is_empty()) {
            return html! {};
        }
        let mut values: BTreeMap<u64, Vec<(&Line, f64)>> = BTreeMap::new();
        for line in &self.lines {
            for &(x, y) in &line.points {
                // Non-negative floats sort in the same order as their bit patterns.
                values.entry(x.to_bits()).or_default().extend(y.map(|y| (line, y)));
            }
        }
        let places: Vec<f64> = values.keys().map(|x| self.x(f64::from_bits(*x))).collect();
        let middle = |left: usize| f64::midpoint(places[left], places[left + 1]);
        html! {
            @for (index, (x, values)) in values.iter().enumerate() {
                @let place = places[index];
                @let from = if index == 0 { LEFT } else { middle(index - 1) };
                @let to = if index + 1 == places.len() { RIGHT } else { middle(index) };
                @let right = place > f64::midpoint(LEFT, RIGHT);
                @let beside = if right { place - 6.0 } else { place + 6.0 };
                g class="at" {
                    rect x=(tenth(from)) y=(TOP) width=(tenth(to - from)) height=(BOTTOM - TOP) {}
                    path d={ "M" (place) "," (TOP) "V" (BOTTOM) } {}
                    text y=(TOP + 4.0) text-anchor=(if right { "end" } else { "start" }) {
                        tspan x=(beside) dy="1em" { ((self.x.text)(f64::from_bits(*x))) }
                        @for (line, y) in values {
                            tspan class={ "c" (line.colour % COLOURS) } x=(beside) dy="1.3em" {
                                (line.name) " " (measured(*y))
                            }
                        }
                    }
                }
            }
        }
    }

    fn x(&self, value: f64) -> f64 {
        tenth(LEFT + (RIGHT - LEFT) * self.x.fraction(value))
    }

    fn y(&self, value: f64) -> f64 {
        tenth(BOTTOM - (BOTTOM - TOP) * self.y.fraction(value))
    }
}

impl Line {
    /// Creates a solid line without markers or labels.
    pub fn new(name: &str, colour: usize, points: Vec<(f64, Option<f64>)>) -> Line {
        Line { name: name.to_owned(), colour, style: Style::Plain, points, labels: Vec::new() }
    }

    /// Returns the x values of the line's points.
    pub fn xs(&self) -> impl Iterator<Item = f64> {
        self.points.iter().map(|(x, _)| *x)
    }

    /// Returns the y values of the line's points, skipping gaps.
    pub fn ys(&self) -> impl Iterator<Item = f64> {
        self.points.iter().filter_map(|(_, y)| *y)
    }

    /// Renders the line's legend symbol as an inline SVG element.
    pub fn key(&self) -> Markup {
        html! { svg class="key" viewBox="0 0 28 12" aria-hidden="true" { (self.sample()) } }
    }

    /// Renders the line's legend symbol, 28 by 12 units, for use inside an existing SVG.
    pub fn sample(&self) -> Markup {
        html! {
            path class=(self.class()) d="M1,6H27" {}
            @if self.style == Style::Marked {
                (mark(self.colour, 14.0, 6.0))
            }
        }
    }

    fn class(&self) -> String {
        let dashed = if self.style == Style::Dashed { " dashed" } else { "" };
        format!("line c{}{dashed}", self.colour % COLOURS)
    }
}

/// Renders a point marker, whose shape depends on the colour index: circle, square, triangle or
/// diamond.
fn mark(colour: usize, x: f64, y: f64) -> Markup {
    let shape = match colour % 4 {
        0 => "m-4,0a4,4 0 1 0 8,0a4,4 0 1 0 -8,0",
        1 => "m-3.5,-3.5h7v7h-7z",
        2 => "m0,-4.5l4.5,8h-9z",
        _ => "m0,-5l5,5l-5,5l-5,-5z",
    };
    html! { path class={ "mark c" (colour % COLOURS) } d={ "M" (x) "," (y) (shape) } {} }
}

/// Rounds a coordinate to one decimal; no screen shows finer detail.
fn tenth(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}
