//! Chart axes: scales, ticks and value formatting.

use crate::number_format::{clients, measured, short, whole};

/// The highest percentile that is drawn, 99.999%, expressed as "one in N requests is slower".
pub const ONE_IN_MAX: f64 = 1e5;

/// The x or y axis of a chart.
#[derive(Debug, Clone)]
pub struct Axis {
    /// The axis label, including the unit.
    pub name: String,
    /// The tick values and their labels.
    pub ticks: Vec<(f64, String)>,
    /// Formats a value on this axis for the hover tooltip.
    pub text: fn(f64) -> String,
    from: f64,
    to: f64,
    curve: fn(f64) -> f64,
}

impl Axis {
    /// Creates a linear axis from zero to the first tick at or above the largest value.
    pub fn linear(name: &str, values: &mut dyn Iterator<Item = f64>) -> Axis {
        let largest = values.fold(0.0, f64::max);
        let step = round_step(if largest > 0.0 { largest / 4.0 } else { 0.25 });
        let count = (largest / step).ceil().max(1.0);
        let ticks = (0..=count as u32).map(|tick| f64::from(tick) * step);
        let ticks = ticks.map(|at| (at, short(at))).collect();
        Axis::new(name, ticks, whole, [0.0, count * step], |value| value)
    }

    /// Creates a time axis from zero to `last` seconds.
    pub fn seconds(last: f64) -> Axis {
        let step = round_step((last / 6.0).max(1.0));
        let ticks = (0..=(last / step) as u32).map(|tick| f64::from(tick) * step);
        let ticks = ticks.map(|at| (at, short(at))).collect();
        let text = |value| format!("{value} s");
        Axis::new("seconds", ticks, text, [0.0, last.max(1.0)], |value| value)
    }

    /// Creates a logarithmic axis, so that small latencies remain distinguishable.
    pub fn logarithmic(name: &str, values: &mut dyn Iterator<Item = f64>) -> Axis {
        let positive = values.filter(|value| *value > 0.0);
        let (least, most) = positive
            .fold((f64::MAX, 0.0_f64), |(least, most), value| (least.min(value), most.max(value)));
        let (least, most) = if least > most { (0.1, 1.0) } else { (least, most) };
        let steps: Vec<f64> = (-4..7)
            .flat_map(|power| [1.0, 2.0, 5.0].map(|digit| digit * 10_f64.powi(power)))
            .collect();
        let from = steps.iter().rposition(|step| *step <= least).unwrap_or(0);
        let to = steps.iter().position(|step| *step >= most).unwrap_or(steps.len() - 1);
        let steps = &steps[from..=to.max(from + 1)];
        let few = steps.len() <= 8;
        let ticks = steps.iter().filter(|step| few || step.log10().fract().abs() < 1e-9);
        let ticks = ticks.map(|at| (*at, short(*at))).collect();
        Axis::new(name, ticks, measured, [steps[0], steps[steps.len() - 1]], f64::log10)
    }

    /// Creates a log2 axis of client counts, with a tick at each measured concurrency.
    pub fn clients(values: &mut dyn Iterator<Item = f64>) -> Axis {
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        values.dedup();
        let (from, to) = match (values.first(), values.last()) {
            (Some(&first), Some(&last)) if first < last => (first, last),
            (Some(&only), _) => (only / 2.0, only * 2.0),
            _ => (1.0, 2.0),
        };
        let ticks = values.into_iter().map(|at| (at, short(at))).collect();
        let text = |value| clients(value as u32);
        Axis::new("clients", ticks, text, [from, to], f64::log2)
    }

    /// Creates a logarithmic percentile axis, up to the highest percentile that `count` samples can
    /// resolve. A value N means "one in N requests is slower": 100 is the 99th percentile.
    pub fn percentiles(count: u64) -> Axis {
        let ticks = [(2.0, "50%"), (10.0, "90%"), (1e2, "99%"), (1e3, "99.9%"), (1e4, "99.99%")];
        let to = (count as f64).clamp(100.0, ONE_IN_MAX);
        let ticks = ticks.iter().chain(&[(1e5, "99.999%")]).filter(|(at, _)| *at <= to);
        let ticks = ticks.map(|(at, text)| (*at, (*text).to_owned())).collect();
        let text = |one_in: f64| format!("{}%", round(100.0 - 100.0 / one_in));
        Axis::new("percentile", ticks, text, [1.0, to], f64::log10)
    }

    /// Creates an axis on which the position of a value is proportional to its `curve`.
    pub fn new(
        name: &str,
        ticks: Vec<(f64, String)>,
        text: fn(f64) -> String,
        [from, to]: [f64; 2],
        curve: fn(f64) -> f64,
    ) -> Axis {
        Axis { name: name.to_owned(), ticks, text, from, to, curve }
    }

    /// Returns a value's relative position on the axis: 0 at the start, 1 at the end.
    pub fn fraction(&self, value: f64) -> f64 {
        let [from, to, value] = [self.from, self.to, value].map(self.curve);
        ((value - from) / (to - from)).clamp(0.0, 1.0)
    }
}

/// Rounds up to 1, 2, 2.5 or 5 times a power of ten.
fn round_step(at_least: f64) -> f64 {
    let power = 10_f64.powf(at_least.log10().floor());
    let digits = [1.0, 2.0, 2.5, 5.0, 10.0];
    power * digits.into_iter().find(|digit| digit * power >= at_least * 0.999).unwrap_or(10.0)
}

/// Rounds to four decimals to remove floating-point noise.
fn round(value: f64) -> f64 {
    (value * 1e4).round() / 1e4
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(axis: &Axis) -> Vec<&str> {
        axis.ticks.iter().map(|(_, text)| text.as_str()).collect()
    }

    #[test]
    fn ticks_are_round_and_hold_every_value() {
        let linear = |largest| Axis::linear("requests/s", &mut [3.0, largest].into_iter());
        assert_eq!(texts(&linear(98_700.0)), ["0", "25k", "50k", "75k", "100k"]);
        assert_eq!(texts(&linear(0.0)), ["0", "1", "2", "3"]);
        let tenfolds = |values: &[f64]| Axis::logarithmic("ms", &mut values.iter().copied());
        assert_eq!(texts(&tenfolds(&[0.0, 0.21, 4.4])), ["0.2", "0.5", "1", "2", "5"]);
        assert_eq!(texts(&tenfolds(&[0.21, 944.0])), ["1", "10", "100", "1000"]);
        assert_eq!(texts(&tenfolds(&[])), ["0.1", "0.2", "0.5", "1"]);
        assert_eq!(texts(&Axis::seconds(30.0)), ["0", "5", "10", "15", "20", "25", "30"]);
        let clients = Axis::clients(&mut [8.0, 1.0, 512.0, 8.0].into_iter());
        assert_eq!(texts(&clients), ["1", "8", "512"]);
        assert_eq!(texts(&Axis::percentiles(5_000)), ["50%", "90%", "99%", "99.9%"]);
    }

    #[test]
    fn equal_ratios_get_equal_distances() {
        let clients = Axis::clients(&mut [1.0, 16.0].into_iter());
        assert_eq!([1.0, 4.0, 16.0].map(|value| clients.fraction(value)), [0.0, 0.5, 1.0]);
        let requests = Axis::linear("requests/s", &mut [100.0].into_iter());
        assert_eq!([0.0, 25.0, 100.0].map(|value| requests.fraction(value)), [0.0, 0.25, 1.0]);
        assert_eq!((requests.text)(98_700.4), "98,700");
        assert_eq!((Axis::percentiles(1_000_000).text)(1e3), "99.9%");
    }
}
