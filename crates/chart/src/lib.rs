//! Line charts as SVG, for the load tool's reports and the web console.
//!
//! Architecture invariant: a chart needs no script and no inline style. Start at [`Chart`].

mod axis;
mod line_chart;
pub mod number_format;

pub use axis::{Axis, ONE_IN_MAX};
pub use line_chart::{Chart, HEIGHT, Line, Style, WIDTH};

/// The colours and strokes of all charts, for light and dark themes.
pub const CHART_CSS: &str = include_str!("chart.css");
