//! Line plots in SVG, with logarithmic axes. A plot has its own background, so that it suits light and dark pages.

use std::fmt::Write as _;

use super::numbers::quantity;
use crate::Result;
use crate::bench::results::{Figure, Metric, Results, distinct};

const WIDTH: f64 = 860.0;
const HEIGHT: f64 = 380.0;
const TOP: f64 = 84.0;
const BOTTOM: f64 = 320.0;
const LEFT_MARGIN: f64 = 66.0;
const RIGHT_MARGIN: f64 = 24.0;
const TITLE_LINE: f64 = 28.0;
const LEGEND_ENTRY_WIDTH: f64 = 104.0;

pub(super) struct Plot {
    pub(super) part: &'static str,
    pub(super) title: &'static str,
    /// Names the number with which each workload begins.
    pub(super) x_label: &'static str,
    pub(super) panels: &'static [Metric],
}

/// Lines differ in their dashes too, for readers who cannot tell the colours apart.
fn style(system: &str) -> (&'static str, &'static str) {
    match system {
        "FirnDB" => ("#0060b0", "none"),
        "Redis" => ("#d55e00", "8 4"),
        "Kvrocks" => ("#00875f", "2 3"),
        _ => ("#a0509a", "9 3 2 3"),
    }
}

fn x_of(figure: &Figure) -> f64 {
    let digits = figure.workload.split(|c: char| !c.is_ascii_digit()).next();
    digits.and_then(|digits| digits.parse().ok()).unwrap_or(1.0)
}

/// Round values that enclose all of `values`, in rising order.
fn ticks(values: &[f64]) -> Vec<f64> {
    let lowest = values.iter().copied().fold(f64::INFINITY, f64::min);
    let highest = values.iter().copied().fold(0.0, f64::max);
    let steps: &[f64] = if highest / lowest > 300.0 {
        &[1.0]
    } else {
        &[1.0, 2.0, 5.0]
    };
    let all = Vec::from_iter(
        (-9..9).flat_map(|power| steps.iter().map(move |step| step * 10f64.powi(power))),
    );
    let first = all.iter().rposition(|tick| *tick < lowest).unwrap_or(0);
    let last = all
        .iter()
        .position(|tick| *tick > highest)
        .unwrap_or(all.len() - 1);
    all[first..=last].to_vec()
}

/// Where a value lies between the first tick and the last, from 0 to 1.
fn share(value: f64, ticks: &[f64]) -> f64 {
    let span = (ticks[ticks.len() - 1] / ticks[0]).ln();
    (value / ticks[0]).ln() / span.max(f64::EPSILON)
}

struct Canvas(String);

impl Canvas {
    fn text(&mut self, x: f64, y: f64, attributes: &str, text: &str) -> Result {
        Ok(writeln!(
            self.0,
            "<text x='{x:.1}' y='{y:.1}' {attributes}>{text}</text>"
        )?)
    }

    fn line(&mut self, points: &[[f64; 2]], attributes: &str) -> Result {
        let points = Vec::from_iter(points.iter().map(|[x, y]| format!("{x:.1},{y:.1}"))).join(" ");
        Ok(writeln!(
            self.0,
            "<polyline points='{points}' fill='none' {attributes}/>"
        )?)
    }

    fn series(&mut self, system: &str, points: &[[f64; 2]]) -> Result {
        let (colour, dashes) = style(system);
        self.line(
            points,
            &format!("stroke='{colour}' stroke-width='2.2' stroke-dasharray='{dashes}'"),
        )?;
        for [x, y] in points {
            writeln!(
                self.0,
                "<circle cx='{x:.1}' cy='{y:.1}' r='3' fill='{colour}'/>"
            )?;
        }
        Ok(())
    }

    fn panel(&mut self, results: &Results, metric: Metric, left: f64, right: f64) -> Result {
        const GRID: &str = "stroke='#dde1e6'";
        let figures = results
            .figures
            .iter()
            .filter(|figure| figure.metric == metric);
        let x_ticks = distinct(figures.clone().map(x_of));
        let y_ticks = ticks(&Vec::from_iter(figures.clone().map(Figure::median)));
        let x = |value| left + (right - left) * share(value, &x_ticks);
        let y = |value| BOTTOM - (BOTTOM - TOP) * share(value, &y_ticks);
        self.text(left, TOP - 14.0, "font-weight='bold'", metric.name)?;
        for &tick in &x_ticks {
            self.line(&[[x(tick), TOP], [x(tick), BOTTOM]], GRID)?;
            self.text(
                x(tick),
                BOTTOM + 20.0,
                "text-anchor='middle'",
                &tick.to_string(),
            )?;
        }
        for &tick in &y_ticks {
            self.line(&[[left, y(tick)], [right, y(tick)]], GRID)?;
            let label = quantity(tick, metric.unit).replace(".0 ", " ");
            self.text(left - 8.0, y(tick) + 4.0, "text-anchor='end'", &label)?;
        }
        for system in results.systems().into_iter().rev() {
            let own = figures.clone().filter(|figure| figure.system == system);
            self.series(
                system,
                &Vec::from_iter(own.map(|figure| [x(x_of(figure)), y(figure.median())])),
            )?;
        }
        Ok(())
    }
}

impl Plot {
    pub(super) fn draw(&self, results: &Results) -> Result<String> {
        let remark = if results.flaws().is_empty() {
            ""
        } else {
            " (a trial)"
        };
        let title = format!("{}{remark}", self.title);
        let mut canvas = Canvas(format!(
            "<svg xmlns='http://www.w3.org/2000/svg' width='{WIDTH}' height='{HEIGHT}' viewBox='0 0 {WIDTH} {HEIGHT}' \
             font-family='sans-serif' font-size='13' fill='#1f2328'>\n\
             <title>{title}</title>\n<rect width='100%' height='100%' rx='8' fill='#fff'/>\n"
        ));
        canvas.text(
            16.0,
            TITLE_LINE,
            "font-size='15' font-weight='bold'",
            &title,
        )?;
        let mut left = WIDTH;
        for system in results.systems().into_iter().rev() {
            left -= LEGEND_ENTRY_WIDTH;
            canvas.series(system, &[left, left + 32.0].map(|x| [x, TITLE_LINE - 4.0]))?;
            canvas.text(left + 40.0, TITLE_LINE, "", system)?;
        }
        let width = WIDTH / self.panels.len() as f64;
        for (at, metric) in self.panels.iter().enumerate() {
            let left = at as f64 * width;
            canvas.panel(
                results,
                *metric,
                left + LEFT_MARGIN,
                left + width - RIGHT_MARGIN,
            )?;
        }
        canvas.text(
            WIDTH / 2.0,
            HEIGHT - 14.0,
            "text-anchor='middle'",
            self.x_label,
        )?;
        Ok(canvas.0 + "</svg>\n")
    }
}
