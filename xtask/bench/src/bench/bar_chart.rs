//! Draws groups of horizontal bars as an SVG picture for light and dark pages.

use std::fmt::Write as _;

const WIDTH: f64 = 760.0;
/// Space for the names at the left of the bars.
const LEFT: f64 = 210.0;
/// Space for the values at their right.
const RIGHT: f64 = 80.0;
const TITLE_HEIGHT: f64 = 28.0;
const BAR_HEIGHT: f64 = 16.0;
const ROW_HEIGHT: f64 = 22.0;
const GAP: f64 = 14.0;

/// Bars with a common scale.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) title: String,
    /// Names and values. The first bar is the one to look at.
    pub(super) bars: Vec<(&'static str, f64)>,
}

/// The picture. `unit` follows each value.
pub(super) fn svg(groups: &[Group], unit: &str) -> String {
    let mut body = String::new();
    let mut y = 0.0;
    for Group { title, bars } in groups {
        writeln!(body, "<text class=\"title\" x=\"{LEFT}\" y=\"{}\">{title}</text>", y + 19.0).ok();
        y += TITLE_HEIGHT;
        let longest = bars.iter().map(|(_, value)| *value).fold(f64::MIN_POSITIVE, f64::max);
        for (number, (name, value)) in bars.iter().enumerate() {
            let width = value / longest * (WIDTH - LEFT - RIGHT);
            let class = if number == 0 { "own" } else { "other" };
            let text = y + BAR_HEIGHT - 3.5;
            writeln!(
                body,
                "<text class=\"{class} name\" x=\"{}\" y=\"{text}\">{name}</text>\n\
                 <rect class=\"{class}\" x=\"{LEFT}\" y=\"{y}\" width=\"{width:.1}\" height=\"{BAR_HEIGHT}\" rx=\"2\"/>\n\
                 <text class=\"{class}\" x=\"{:.1}\" y=\"{text}\">{value:.1} {unit}</text>",
                LEFT - 10.0,
                LEFT + width + 8.0,
            )
            .ok();
            y += ROW_HEIGHT;
        }
        y += GAP;
    }
    let height = y - GAP;
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" font-size=\"14\">\n\
         <style>\n\
         text {{ fill: #59636e }} rect {{ fill: #afb8c1 }}\n\
         .title, text.own {{ fill: #1f2328; font-weight: bold }} rect.own {{ fill: #0969da }}\n\
         .name {{ text-anchor: end }}\n\
         @media (prefers-color-scheme: dark) {{\n\
         text {{ fill: #9198a1 }} rect {{ fill: #656c76 }}\n\
         .title, text.own {{ fill: #f0f6fc }} rect.own {{ fill: #4493f8 }}\n\
         }}\n\
         </style>\n\
         {body}</svg>\n"
    )
}
