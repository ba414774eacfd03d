//! Checks of the Markdown files: links and code fences.
//!
//! The parser covers what the manual uses: fences of three backticks, `#` headings and inline links. Links to other sites are
//! not followed. The script `tests/manual/shell-examples` runs the manual's commands, and the crate root compiles its Rust examples.

use std::fs;
use std::path::Path;

/// The targets of the inline links in `text`, outside code blocks and code spans.
pub fn links(text: &str) -> Vec<String> {
    let mut links = Vec::new();
    for line in prose(text) {
        let outside_spans: String = line.split('`').step_by(2).collect();
        let targets = outside_spans.split("](").skip(1);
        links.extend(targets.filter_map(|rest| rest.split([')', ' ']).next().map(str::to_owned)));
    }
    links
}

/// The anchors of the headings in `text`, by GitHub's rule: lower case, hyphens for spaces, no other punctuation, and a
/// number after a repeated heading.
pub fn anchors(text: &str) -> Vec<String> {
    let mut anchors = Vec::new();
    for line in prose(text).filter(|line| line.starts_with('#')) {
        let Some(title) = line.trim_start_matches('#').strip_prefix(' ') else {
            continue;
        };
        let mut base = title.trim().to_lowercase().replace(' ', "-");
        base.retain(|c| c.is_alphanumeric() || matches!(c, '-' | '_'));
        let mut anchor = base.clone();
        let mut repeats = 0_u32;
        while anchors.contains(&anchor) {
            repeats += 1;
            anchor = format!("{base}-{repeats}");
        }
        anchors.push(anchor);
    }
    anchors
}

/// Why `link`, found in the file `page`, is broken. `None` if it resolves or leads to another site.
pub fn broken(page: &Path, link: &str) -> Option<&'static str> {
    if link.contains("://") || link.starts_with("mailto:") {
        return None;
    }
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() {
        page.to_owned()
    } else {
        page.with_file_name(file)
    };
    if file.starts_with('/') || !target.exists() {
        return Some("no such file");
    }
    let text = fs::read_to_string(target).unwrap_or_default();
    let found = anchor.is_empty() || anchors(&text).iter().any(|known| known == anchor);
    (!found).then_some("no such heading")
}

/// The info strings of the code blocks in `text`, such as `sh not-run`.
pub fn info_strings(text: &str) -> Vec<&str> {
    let fences = text.lines().filter_map(|line| line.trim().strip_prefix("```"));
    fences.step_by(2).collect()
}

/// The lines of `text` outside code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut fenced = false;
    text.lines().filter(move |line| {
        let is_fence = line.trim().starts_with("```");
        fenced ^= is_fence;
        !fenced && !is_fence
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_in_code_are_ignored() {
        let text = "[a](a.md) `x[0](y)` [`b`](b.md#c \"title\")\n```text\n[d](d.md)\n```\n[e](#e)\n";
        assert_eq!(links(text), ["a.md", "b.md#c", "#e"]);
    }

    #[test]
    fn anchors_are_made_of_headings() {
        let text = "# Keys, `max_value`\n```sh\n# comment\n```\n## Set-up\n#no\n### Set-up\n";
        assert_eq!(anchors(text), ["keys-max_value", "set-up", "set-up-1"]);
    }

    #[test]
    fn info_strings_are_those_of_opening_fences() {
        assert_eq!(info_strings("```sh not-run\na\n```\n```\nb\n```\n"), ["sh not-run", ""]);
    }

    #[test]
    fn a_planted_broken_link_is_found() {
        let directory = tempfile::tempdir().unwrap();
        let page = directory.path().join("a.md");
        fs::write(&page, "# One\n").unwrap();
        fs::write(directory.path().join("b.md"), "# Two\n").unwrap();
        for link in ["#one", "b.md", "b.md#two", "https://example.com/#none"] {
            assert_eq!(broken(&page, link), None, "{link}");
        }
        assert_eq!(broken(&page, "c.md"), Some("no such file"));
        assert_eq!(broken(&page, "#two"), Some("no such heading"));
        assert_eq!(broken(&page, "b.md#one"), Some("no such heading"));
    }
}
