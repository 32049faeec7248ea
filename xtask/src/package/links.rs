//! Finds the links and anchors of a Markdown page.

use std::collections::BTreeSet;
use std::ops::Range;

/// A link or image in a page. Ranges are byte offsets into the page.
pub(super) struct Link<'a> {
    pub(super) target: &'a str,
    /// For `[text](target)`: the markup before and after the text. Removing both leaves plain text.
    markup: Option<[Range<usize>; 2]>,
}

/// Finds inline links and images, reference definitions, and `href` and `src` attributes, outside of code.
pub(super) fn links(page: &str) -> Vec<Link<'_>> {
    let prose = mask_code_spans(&mask_code_blocks(page));
    let mut links = Vec::new();
    let mut add = |range: Range<usize>, markup| {
        // A title may follow the target.
        let text = page[range].trim_start();
        let target = match text.strip_prefix('<') {
            Some(rest) => rest.split('>').next(),
            None => text.split_whitespace().next(),
        };
        links.push(Link {
            target: target.unwrap_or_default(),
            markup,
        });
    };
    let bytes = prose.as_bytes();
    let mut open_brackets = Vec::new();
    for (at, byte) in bytes.iter().enumerate() {
        let rest = &bytes[at + 1..];
        let until = |end: u8| {
            at + 1
                + rest
                    .iter()
                    .position(|byte| *byte == end)
                    .unwrap_or(rest.len())
        };
        match byte {
            b'[' => open_brackets.push(at),
            // The text of a link may span lines, but not paragraphs.
            b'\n' if rest.starts_with(b"\n") => open_brackets.clear(),
            b']' => {
                let Some(open) = open_brackets.pop() else {
                    continue;
                };
                let before = &prose[..open];
                if let Some(length) = parenthesized(rest) {
                    let markup = [open..open + 1, at..at + 1 + length];
                    add(
                        at + 2..at + length,
                        (!before.ends_with('!')).then_some(markup),
                    );
                } else if rest.starts_with(b":")
                    && (open == 0 || before.ends_with('\n'))
                    && bytes[open + 1] != b'^'
                {
                    add(at + 2..until(b'\n'), None);
                }
            }
            b'"' | b'\''
                if [" href=", " src="]
                    .iter()
                    .any(|name| prose[..at].ends_with(name)) =>
            {
                add(at + 1..until(*byte), None);
            }
            _ => {}
        }
    }
    links
}

/// The length of the balanced `(...)` at the start of `bytes`, if there is one.
fn parenthesized(bytes: &[u8]) -> Option<usize> {
    if !bytes.starts_with(b"(") {
        return None;
    }
    let mut depth = 0;
    let close = bytes.iter().position(|byte| {
        depth += i32::from(*byte == b'(') - i32::from(*byte == b')');
        depth == 0
    })?;
    Some(close + 1)
}

/// The fragments that a link to this page may use: headings, named as GitHub does, and `id` attributes.
pub(super) fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for line in mask_code_blocks(page).lines() {
        let ids = line
            .split(" id=\"")
            .skip(1)
            .filter_map(|rest| rest.split('"').next());
        anchors.extend(ids.map(str::to_owned));
        if !line.starts_with('#') {
            continue;
        }
        let title = unlink(line, |_| true)
            .trim_start_matches('#')
            .trim()
            .to_lowercase();
        let mut slug = title.replace(' ', "-");
        slug.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
        // Repeated headings get the suffixes -1, -2 and so on.
        let (mut anchor, mut repeats) = (slug.clone(), 0);
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
    }
    anchors
}

/// Replaces each inline link whose target matches `predicate` with its text.
pub(super) fn unlink(page: &str, predicate: impl Fn(&str) -> bool) -> String {
    let matching = links(page)
        .into_iter()
        .filter(|link| predicate(link.target));
    let markup: Vec<_> = matching.filter_map(|link| link.markup).flatten().collect();
    let kept = page
        .char_indices()
        .filter(|(at, _)| !markup.iter().any(|range| range.contains(at)));
    kept.map(|(_, c)| c).collect()
}

/// Overwrites fenced code blocks with spaces. Byte offsets do not change.
fn mask_code_blocks(page: &str) -> String {
    let mut masked = String::with_capacity(page.len());
    let mut open_fence: Option<&str> = None;
    for line in page.split_inclusive('\n') {
        let text = line.trim();
        let fence = ['`', '~'].map(|c| &text[..text.len() - text.trim_start_matches(c).len()]);
        let fence = fence
            .into_iter()
            .find(|fence| fence.len() >= 3 && !text[fence.len()..].contains('`'));
        if open_fence.is_none() && fence.is_none() {
            masked += line;
            continue;
        }
        masked.extend(
            line.bytes()
                .map(|byte| if byte == b'\n' { '\n' } else { ' ' }),
        );
        match open_fence {
            None => open_fence = fence,
            Some(open) if fence == Some(text) && text.starts_with(open) => open_fence = None,
            Some(_) => {}
        }
    }
    masked
}

/// Overwrites code spans and backslash escapes with spaces. Byte offsets do not change.
fn mask_code_spans(page: &str) -> String {
    let backticks = |text: &str| text.len() - text.trim_start_matches('`').len();
    let mut masked = String::with_capacity(page.len());
    let mut rest = page;
    while let Some(start) = rest.find(['`', '\\']) {
        masked += &rest[..start];
        rest = &rest[start..];
        let opening = backticks(rest);
        let mut length = opening;
        if opening == 0 {
            length = 1 + usize::from(rest[1..].starts_with(|c: char| c.is_ascii_punctuation()));
        } else {
            // A span ends at the next run of as many backticks in the same paragraph.
            let paragraph = rest.split("\n\n").next().unwrap_or(rest);
            let mut at = opening;
            while let Some(gap) = paragraph[at..].find('`') {
                let run = backticks(&paragraph[at + gap..]);
                at += gap + run;
                if run == opening {
                    length = at;
                    break;
                }
            }
        }
        masked += &" ".repeat(length);
        rest = &rest[length..];
    }
    masked + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn targets(page: &str) -> Vec<&str> {
        links(page).iter().map(|link| link.target).collect()
    }

    #[test]
    fn every_link_syntax_is_found() {
        let page = "[\u{b5}](a) [two\nlines](b \"title\") [![alt](c)](d) [`x[0]`](e(1)) [f](<f g>)\n\
                    <img src=\"h\"> <a href='i'>\n\n[label]: j\n[^note]: text\n";
        assert_eq!(
            targets(page),
            ["a", "b", "c", "d", "e(1)", "f g", "h", "i", "j"]
        );
    }

    #[test]
    fn code_and_escapes_are_not_links() {
        let page = "`[a](a)` ``x ` [b](b)`` \\[c](c) [d] (d)\n  ```sh\n[\u{e9}](e)\n  ```\n````\n```\n[f](f)\n````\n\
                    an unmatched ` and [\n\n[real](real) `x` y](z)";
        assert_eq!(targets(page), ["real"]);
    }

    #[test]
    fn unlinking_keeps_the_text_and_images() {
        let page = "[`\u{e9}`](x) [two\nlines](x) [kept](y) [![alt](x)](x) `[code](x)`";
        assert_eq!(
            unlink(page, |target| target == "x"),
            "`\u{e9}` two\nlines [kept](y) ![alt](x) `[code](x)`"
        );
    }

    #[test]
    fn anchors_follow_the_rules_of_github() {
        let page = "# `firn serve`: [Flags](x.md)\n## Log\n## Log\n```\n# comment\n```\n<a id=\"old\"></a>\n";
        assert_eq!(
            Vec::from_iter(anchors(page)),
            ["firn-serve-flags", "log", "log-1", "old"]
        );
    }
}
