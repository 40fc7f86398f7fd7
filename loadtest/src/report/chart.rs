//! Charts as inline SVG, for self-contained pages. Pure.
//!
//! Colours come from CSS classes of the page: `s0`, `s1`, … for series, `grid`, `axis`, `mark`.

use std::fmt::Write as _;

/// The number of series colours in the page's CSS. Further series reuse them.
pub const COLOURS: usize = 4;

const BAR_HEIGHT: f64 = 15.0;
const WHISKER_HEIGHT: f64 = 10.0;

/// Escapes HTML special characters.
pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// A number with three digits at most, for axes and labels.
pub fn short(value: f64) -> String {
    let digits = match value.abs() {
        size if size >= 100.0 || size == 0.0 => 0,
        size if size >= 10.0 => 1,
        _ => 2,
    };
    let text = format!("{value:.digits$}");
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.').to_owned() } else { text }
}

/// A round step that divides `axis_max` into at most `parts` parts.
fn step(axis_max: f64, parts: f64) -> f64 {
    let rough = (axis_max / parts).max(1e-9);
    let power = 10f64.powf(rough.log10().floor());
    let factor = [1.0, 2.0, 2.5, 5.0, 10.0].into_iter().find(|factor| factor * power >= rough * 0.999);
    factor.unwrap_or(10.0) * power
}

fn ticks(axis_max: f64, parts: f64) -> Vec<f64> {
    let step = step(axis_max, parts);
    let count = (axis_max * 1.0001 / step).min(parts) as u32;
    (0..=count).map(|number| f64::from(number) * step).collect()
}

/// A bar from 0 to the mean, with a whisker from the minimum to the maximum.
#[derive(Clone, Debug)]
pub struct Bar {
    /// The index of the series, which selects the colour.
    pub series: usize,
    pub min: f64,
    pub mean: f64,
    pub p99: f64,
    pub max: f64,
}

impl Bar {
    fn has_whisker(&self) -> bool {
        self.min < self.max
    }

    fn height(&self) -> f64 {
        if self.has_whisker() { BAR_HEIGHT + WHISKER_HEIGHT } else { BAR_HEIGHT }
    }
}

/// Related bars, drawn one below the other.
#[derive(Clone, Debug)]
pub struct Group {
    pub name: String,
    pub bars: Vec<Bar>,
}

/// Horizontal bars in groups, clipped at `axis_max`. `guides` are labelled reference lines.
pub fn bars(groups: &[Group], axis_max: f64, unit: &str, guides: &[(f64, String)]) -> String {
    let (left, width, right) = (210.0, 560.0, 110.0);
    let gap = 9.0;
    let rows: f64 = groups.iter().flat_map(|group| &group.bars).map(Bar::height).sum();
    let height = 28.0 + rows + groups.len() as f64 * gap + 24.0;
    let x = |value: f64| left + (value / axis_max).min(1.0) * width;
    let mut svg = svg_open_tag(left + width + right, height, &format!("Bar chart, {unit}"));
    // Writing to a string cannot fail, here and below.
    for tick in ticks(axis_max, 8.0) {
        let _ = write!(
            svg,
            "<line class=grid x1={0:.1} x2={0:.1} y1=20 y2={1:.1} /><text class=tick x={0:.1} y={2:.1} \
             text-anchor=middle>{3}</text>",
            x(tick),
            height - 24.0,
            height - 8.0,
            short(tick)
        );
    }
    let (unit_x, unit_y) = (left + width + 26.0, height - 8.0);
    let _ = write!(svg, "<text class=tick x={unit_x:.1} y={unit_y:.1}>{}</text>", escape(unit));
    for (value, name) in guides.iter().filter(|(value, _)| *value <= axis_max) {
        let _ = write!(
            svg,
            "<line class=guide x1={0:.1} x2={0:.1} y1=18 y2={1:.1} /><text class=guidename x={0:.1} y=13 \
             text-anchor=middle>{2}</text>",
            x(*value),
            height - 24.0,
            escape(name)
        );
    }
    let mut y = 28.0;
    for group in groups {
        let middle = y + group.bars.iter().map(Bar::height).sum::<f64>() / 2.0 + 3.0;
        let name = escape(&group.name);
        let _ =
            write!(svg, "<text class=name x={:.1} y={middle:.1} text-anchor=end>{name}</text>", left - 8.0);
        for bar in &group.bars {
            let (series, from, to, end) = (bar.series % COLOURS, x(bar.min), x(bar.max), x(bar.mean));
            let _ = write!(
                svg,
                "<rect class=s{series} x={left} y={y:.1} width={:.1} height={:.1} rx=2 /><text class=value x={:.1} y={:.1}>{}</text>",
                end - left,
                BAR_HEIGHT - 2.0,
                end + 4.0,
                y + 10.0,
                short(bar.mean)
            );
            // The whisker has a row of its own, so that it neither crosses the mean's number nor seems to own it.
            if bar.has_whisker() {
                let centre = y + BAR_HEIGHT + 3.0;
                let _ = write!(
                    svg,
                    "<line class=whisker x1={from:.1} x2={to:.1} y1={centre:.1} y2={centre:.1} />"
                );
                for end in [bar.min, bar.p99, bar.max].into_iter().filter(|value| *value <= axis_max) {
                    let (at, y1, y2) = (x(end), centre - 3.0, centre + 3.0);
                    let _ = write!(svg, "<line class=whisker x1={at:.1} x2={at:.1} y1={y1:.1} y2={y2:.1} />");
                }
                let arrow = if bar.max > axis_max { " →" } else { "" };
                let (label_x, label_y, label) = (to + 4.0, centre + 3.5, short(bar.max));
                let _ =
                    write!(svg, "<text class=tick x={label_x:.1} y={label_y:.1}>max {label}{arrow}</text>");
            }
            y += bar.height();
        }
        y += gap;
    }
    svg + "</svg>"
}

/// A line of points.
#[derive(Clone, Debug)]
pub struct Line {
    pub series: usize,
    /// Drawn thin and pale.
    pub faint: bool,
    pub points: Vec<(f64, f64)>,
}

/// The size, labels and scale of a line chart.
#[derive(Clone, Debug)]
pub struct Frame {
    pub width: f64,
    pub height: f64,
    pub title: String,
    pub x_unit: String,
    pub y_unit: String,
    /// The maximum of the y axis, at which values are clipped. `None` fits the axis to the data.
    pub top: Option<f64>,
    /// Labelled vertical lines.
    pub marks: Vec<(f64, String)>,
}

/// Renders a line chart whose axes begin at 0.
pub fn lines(frame: &Frame, lines: &[Line]) -> String {
    let (left, right, above, below) = (46.0, 12.0, 26.0 + 12.0 * frame.marks.len().min(2) as f64, 30.0);
    let points = || lines.iter().flat_map(|line| line.points.iter());
    let end = points().map(|point| point.0).fold(0.0, f64::max).max(1e-9);
    let highest = points().map(|point| point.1).fold(0.0, f64::max);
    let axis_max = frame.top.unwrap_or(if highest > 0.0 { highest * 1.05 } else { 1.0 }).max(1e-9);
    let (plot_width, plot_height) = (frame.width - left - right, frame.height - above - below);
    let x = |value: f64| left + value / end * plot_width;
    let y = |value: f64| above + plot_height - (value / axis_max).min(1.0) * plot_height;
    let mut svg = svg_open_tag(frame.width, frame.height, &frame.title);
    let _ = write!(svg, "<text class=title x={left} y=14>{}</text>", escape(&frame.title));
    for tick in ticks(axis_max, 4.0) {
        let _ = write!(
            svg,
            "<line class=grid x1={left} x2={0:.1} y1={1:.1} y2={1:.1} /><text class=tick x={2:.1} y={3:.1} \
             text-anchor=end>{4}</text>",
            left + plot_width,
            y(tick),
            left - 5.0,
            y(tick) + 4.0,
            short(tick)
        );
    }
    for tick in ticks(end, (frame.width / 80.0).max(2.0)) {
        let (at, baseline, label) = (x(tick), frame.height - 14.0, short(tick));
        let _ = write!(svg, "<text class=tick x={at:.1} y={baseline:.1} text-anchor=middle>{label}</text>");
    }
    let units = format!("{}, over {}", escape(&frame.y_unit), escape(&frame.x_unit));
    let (units_x, units_y) = (left + plot_width, frame.height - 2.0);
    let _ = write!(svg, "<text class=tick x={units_x:.1} y={units_y:.1} text-anchor=end>{units}</text>");
    for (number, (at, name)) in frame.marks.iter().enumerate() {
        let _ = write!(
            svg,
            "<line class=mark x1={0:.1} x2={0:.1} y1={1:.1} y2={2:.1} /><text class=markname x={3:.1} \
             y={4:.1}>{5}</text>",
            x(*at),
            above,
            above + plot_height,
            x(*at) + 3.0,
            26.0 + 12.0 * (number % 2) as f64,
            escape(name)
        );
    }
    for line in lines {
        let path = line.points.iter().fold(String::new(), |mut path, (at, value)| {
            let _ = write!(path, "{}{:.1} {:.1}", if path.is_empty() { "M" } else { "L" }, x(*at), y(*value));
            path
        });
        let faint = if line.faint { " faint" } else { "" };
        let _ = write!(svg, "<path class=\"line l{}{faint}\" d=\"{path}\" />", line.series % COLOURS);
    }
    svg + "</svg>"
}

fn svg_open_tag(width: f64, height: f64, label: &str) -> String {
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width:.0} {height:.0}\" \
         style=\"max-width:{width:.0}px\" role=img aria-label=\"{}\">",
        escape(label)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axes_have_round_numbers() {
        assert_eq!(ticks(100.0, 4.0), [0.0, 25.0, 50.0, 75.0, 100.0]);
        assert_eq!(ticks(0.35, 4.0).len(), 4);
        assert_eq!([0.0, 0.25, 12.34, 1234.0].map(short), ["0", "0.25", "12.3", "1234"]);
    }

    #[test]
    fn bars_beyond_the_axis_are_cut_off_and_say_so() {
        let bar = Bar { series: 0, min: 1.0, mean: 50.0, p99: 400.0, max: 500.0 };
        let svg =
            bars(&[Group { name: "a<b".into(), bars: vec![bar] }], 100.0, "ms", &[(90.0, "1 R".into())]);
        assert!(svg.contains("a&lt;b") && svg.contains("max 500") && svg.contains("1 R"), "{svg}");
        assert!(svg.starts_with("<svg") && svg.ends_with("</svg>"));
    }

    #[test]
    fn each_number_stands_at_its_own_mark() {
        let bar = Bar { series: 0, min: 10.0, mean: 25.0, p99: 90.0, max: 100.0 };
        let svg = bars(&[Group { name: "a".into(), bars: vec![bar] }], 100.0, "ms", &[]);
        assert!(svg.contains("x=354.0 y=38.0>25<") && svg.contains("x=774.0 y=49.5>max 100<"), "{svg}");
    }

    #[test]
    fn lines_stay_inside_the_frame() {
        let frame = Frame {
            width: 200.0,
            height: 100.0,
            title: "t".into(),
            x_unit: "s".into(),
            y_unit: "ms".into(),
            top: Some(10.0),
            marks: vec![(5.0, "cut".into())],
        };
        let points = vec![(0.0, 0.0), (10.0, 1000.0)];
        let svg = lines(&frame, &[Line { series: 5, faint: true, points }]);
        assert!(svg.contains("class=\"line l1 faint\" d=\"M46.0 70.0L188.0 38.0\""), "{svg}");
        assert!(!lines(&frame, &[]).contains("NaN"));
    }
}
