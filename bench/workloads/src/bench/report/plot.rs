//! Line plots in SVG. A plot has its own background, so that it suits light and dark pages.

use std::fmt::Write as _;

use super::axis::{Axis, Scale};
use super::numbers::quantity;
use crate::Result;
use crate::bench::results::{Figure, Metric, OWN, Results, TIMELINE, TIMELY_SHARE, Unit, distinct};

const WIDTH: f64 = 860.0;
const HEIGHT: f64 = 380.0;
const TOP: f64 = 84.0;
const BOTTOM: f64 = 320.0;
const LEFT_MARGIN: f64 = 66.0;
const RIGHT_MARGIN: f64 = 24.0;
const TITLE_LINE: f64 = 28.0;
/// A legend with more entries gets a line of its own.
const MAX_ENTRIES_BESIDE_TITLE: usize = 2;
const LEGEND_LINE: f64 = 50.0;
const LEGEND_ENTRY_WIDTH: f64 = 104.0;
/// A line with more points is thin and solid, and has no dots.
const MAX_DOTS: usize = 20;

pub(super) enum Panels {
    /// One for each of these metrics, against the number with which each workload begins.
    Metrics(&'static [Metric]),
    /// One for the timely replies to each of these requests, against the load.
    Shares(&'static [&'static str]),
    /// One for each workload, against the time.
    Timelines,
}

struct Point<'a> {
    system: &'a str,
    x: f64,
    y: f64,
    /// The values whose median is `y`, if there are several.
    rounds: &'a [f64],
}

struct Panel<'a> {
    title: &'a str,
    unit: Unit,
    points: Vec<Point<'a>>,
}

impl<'a> Panel<'a> {
    fn of_metric(results: &'a Results, metric: Metric) -> Self {
        let figures = results.figures.iter().filter(|it| it.metric == metric);
        Self::of_figures(metric.name, metric.unit, figures)
    }

    fn of_shares(results: &'a Results, request: &'a str) -> Self {
        let shares = results
            .figures
            .iter()
            .filter(|it| it.metric == TIMELY_SHARE);
        let figures = shares.filter(|it| it.workload.ends_with(request));
        Self::of_figures(request, TIMELY_SHARE.unit, figures)
    }

    fn of_figures(title: &'a str, unit: Unit, figures: impl Iterator<Item = &'a Figure>) -> Self {
        let mut points = Vec::new();
        for figure in figures {
            points.push(Point {
                system: &figure.system,
                x: x_of(figure),
                y: figure.median(),
                rounds: &figure.rounds,
            });
        }
        Self {
            title,
            unit,
            points,
        }
    }

    fn of_timelines(results: &'a Results, workload: &'a str) -> Self {
        let mut points = Vec::new();
        let timelines = results.figures.iter().filter(|it| it.metric == TIMELINE);
        for figure in timelines.filter(|it| it.workload == workload) {
            for (second, rate) in (1..).zip(&figure.rounds) {
                points.push(Point {
                    system: &figure.system,
                    x: f64::from(second),
                    y: *rate,
                    rounds: &[],
                });
            }
        }
        Self {
            title: workload,
            unit: TIMELINE.unit,
            points,
        }
    }
}

pub(super) struct Plot {
    pub(super) part: &'static str,
    pub(super) title: &'static str,
    pub(super) x_label: &'static str,
    pub(super) scale: Scale,
    pub(super) panels: Panels,
}

/// A plot has one rival, or several set-ups. Lines differ in their dashes too, for colour-blind readers.
fn style(system: &str) -> (&'static str, &'static str) {
    match system {
        "FirnDB" | "FirnDB direct" => ("#0060b0", "none"),
        "FirnDB timeout" => ("#56b4e9", "14 3"),
        "FirnDB tls" => ("#009e73", "2 3"),
        "FirnDB follower" => ("#cc79a7", "8 3 2 3"),
        "FirnDB shard" => ("#404040", "4 4"),
        "FirnDB queue" => ("#d55e00", "1 2"),
        _ => ("#e08000", "8 4"),
    }
}

fn x_of(figure: &Figure) -> f64 {
    let digits = figure.workload.split(|c: char| !c.is_ascii_digit()).next();
    digits.and_then(|digits| digits.parse().ok()).unwrap_or(1.0)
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
        if points.len() > MAX_DOTS {
            return self.line(
                points,
                &format!("stroke='{colour}' stroke-width='0.9' stroke-linejoin='round'"),
            );
        }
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

    fn legend(&mut self, systems: &[&str]) -> Result {
        let line = if systems.len() > MAX_ENTRIES_BESIDE_TITLE {
            LEGEND_LINE
        } else {
            TITLE_LINE
        };
        let mut left = WIDTH;
        for system in systems.iter().rev() {
            left -= LEGEND_ENTRY_WIDTH;
            self.series(system, &[left, left + 32.0].map(|x| [x, line - 4.0]))?;
            let label = system.strip_prefix(&format!("{OWN} ")).unwrap_or(system);
            self.text(left + 40.0, line, "", label)?;
        }
        Ok(())
    }

    fn panel(&mut self, panel: &Panel<'_>, scale: Scale, left: f64, right: f64) -> Result {
        const GRID: &str = "stroke='#dde1e6'";
        let xs = distinct(panel.points.iter().map(|point| point.x));
        let x_axis = match scale {
            Scale::Linear => Axis::around(scale, &xs),
            Scale::Logarithmic => Axis { scale, ticks: xs },
        };
        let mut ys = Vec::from_iter(panel.points.iter().map(|point| point.y));
        ys.extend(panel.points.iter().flat_map(|point| point.rounds));
        let y_axis = Axis::around(scale, &ys);
        let x = |value| left + (right - left) * x_axis.share(value);
        let y = |value| BOTTOM - (BOTTOM - TOP) * y_axis.share(value);
        self.text(left, TOP - 14.0, "font-weight='bold'", panel.title)?;
        for &tick in &x_axis.ticks {
            self.line(&[[x(tick), TOP], [x(tick), BOTTOM]], GRID)?;
            self.text(
                x(tick),
                BOTTOM + 20.0,
                "text-anchor='middle'",
                &tick.to_string(),
            )?;
        }
        for &tick in &y_axis.ticks {
            self.line(&[[left, y(tick)], [right, y(tick)]], GRID)?;
            let label = quantity(tick, panel.unit).replace(".0 ", " ");
            self.text(left - 8.0, y(tick) + 4.0, "text-anchor='end'", &label)?;
        }
        for point in panel.points.iter().filter(|point| point.rounds.len() > 1) {
            let (colour, _) = style(point.system);
            let bar = point.rounds.iter().map(|value| [x(point.x), y(*value)]);
            self.line(
                &Vec::from_iter(bar),
                &format!("stroke='{colour}' stroke-width='4' opacity='0.35'"),
            )?;
        }
        let systems = distinct(panel.points.iter().map(|point| point.system));
        for system in systems.into_iter().rev() {
            let own = panel.points.iter().filter(|point| point.system == system);
            self.series(
                system,
                &Vec::from_iter(own.map(|point| [x(point.x), y(point.y)])),
            )?;
        }
        Ok(())
    }
}

impl Plot {
    fn panels<'a>(&self, results: &'a Results) -> Vec<Panel<'a>> {
        match self.panels {
            Panels::Metrics(metrics) => Vec::from_iter(
                metrics
                    .iter()
                    .map(|metric| Panel::of_metric(results, *metric)),
            ),
            Panels::Shares(requests) => Vec::from_iter(
                requests
                    .iter()
                    .map(|request| Panel::of_shares(results, request)),
            ),
            Panels::Timelines => {
                let workloads = distinct(results.figures.iter().map(|figure| &figure.workload));
                Vec::from_iter(
                    workloads
                        .into_iter()
                        .map(|workload| Panel::of_timelines(results, workload)),
                )
            }
        }
    }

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
        canvas.legend(&results.systems())?;
        let panels = self.panels(results);
        let width = WIDTH / panels.len() as f64;
        for (at, panel) in panels.iter().enumerate() {
            let left = at as f64 * width;
            canvas.panel(
                panel,
                self.scale,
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
