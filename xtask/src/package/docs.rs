//! Prepares the manual for a package, which has no source tree for links to point into.

use std::collections::BTreeMap;
use std::path::Path;

use super::Fallible;
use super::links::{anchors, links, unlink};
use super::stage::{Stage, list_files, read};
use crate::Result;

/// Shipped in addition to `docs/`.
const TOP_LEVEL: [&str; 3] = ["README.md", "CHANGELOG.md", "LICENSE"];
const IMAGE_EXTENSIONS: [&str; 6] = [".png", ".jpg", ".jpeg", ".gif", ".svg", ".webp"];

/// The files of the manual, by their path relative to the repository. Packages keep that layout, because error messages
/// refer to pages as `docs/NAME.md`.
#[derive(Clone)]
pub(super) struct Docs(BTreeMap<String, Vec<u8>>);

impl Docs {
    /// Reads the manual and the images that it shows, and turns links to other files of the repository into plain text.
    /// A link that is already dead in the repository is kept, so that `install` reports it.
    pub(super) fn collect(repository: &Path) -> Fallible<Self> {
        let mut docs = Self(BTreeMap::new());
        for name in list_files(repository, "docs")?
            .into_iter()
            .chain(TOP_LEVEL.map(str::to_owned))
        {
            let contents = read(&repository.join(&name))?;
            docs.0.insert(name, contents);
        }
        for (name, page) in docs.pages() {
            let unshipped = |docs: &Self, target: &str| {
                resolve(&name, target)
                    .filter(|path| !docs.contains(path) && repository.join(path).exists())
            };
            for link in links(&page) {
                if let Some(image) = unshipped(&docs, link.target).filter(|path| is_image(path)) {
                    let contents = read(&repository.join(&image))?;
                    docs.0.insert(image, contents);
                }
            }
            let page = unlink(&page, |target| unshipped(&docs, target).is_some());
            docs.0.insert(name, page.into_bytes());
        }
        Ok(docs)
    }

    /// Writes the manual to `dir` in `stage`, with `preface` at the start of its README. Fails if any link is dead.
    pub(super) fn install(&self, stage: &Stage, dir: &str, preface: &str) -> Result {
        let mut docs = self.clone();
        docs.0
            .entry("README.md".to_owned())
            .or_default()
            .splice(..0, preface.bytes());
        let dead = docs.dead_links();
        if !dead.is_empty() {
            return Err(format!(
                "cannot package the manual: fix these dead links (a link to a source file must be written as \
                 [text](path)):\n{}",
                dead.join("\n")
            ));
        }
        docs.0.iter().try_for_each(|(name, contents)| {
            stage.write(Path::new(dir).join(name), contents, 0o644)
        })
    }

    /// Writes the sources of the site: the contents of `docs/`, with the changelog among them.
    pub(super) fn install_for_site(&self, stage: &Stage) -> Result {
        for (name, contents) in &self.0 {
            let text = String::from_utf8_lossy(contents);
            if name == "CHANGELOG.md" {
                stage.write(name, text.replace("](docs/", "]("), 0o644)?;
            }
            let Some(site_name) = name.strip_prefix("docs/") else {
                continue;
            };
            if name.ends_with(".md") {
                let page = unlink(&text, |target| {
                    resolve(name, target).as_deref() == Some("README.md")
                });
                stage.write(
                    site_name,
                    page.replace("../CHANGELOG.md", "CHANGELOG.md"),
                    0o644,
                )?;
            } else {
                stage.write(site_name, contents, 0o644)?;
            }
        }
        Ok(())
    }

    /// The name and text of each Markdown file.
    fn pages(&self) -> BTreeMap<String, String> {
        let pages = self.0.iter().filter(|(name, _)| name.ends_with(".md"));
        pages
            .map(|(name, text)| (name.clone(), String::from_utf8_lossy(text).into_owned()))
            .collect()
    }

    /// Whether `path` is a file or directory of the manual.
    fn contains(&self, path: &str) -> bool {
        self.0.keys().any(|name| Path::new(name).starts_with(path))
    }

    /// Describes each relative link whose file or heading is not in the manual.
    fn dead_links(&self) -> Vec<String> {
        let pages = self.pages();
        let anchors: BTreeMap<_, _> = pages
            .iter()
            .map(|(name, page)| (name, anchors(page)))
            .collect();
        let mut dead = Vec::new();
        for (name, page) in &pages {
            for target in links(page)
                .iter()
                .map(|link| link.target)
                .filter(|target| !is_url(target))
            {
                let Some(path) = resolve(name, target).filter(|path| self.contains(path)) else {
                    dead.push(format!("{name}: {target}: no such file in the package"));
                    continue;
                };
                if let (Some((_, fragment)), Some(anchors)) =
                    (target.split_once('#'), anchors.get(&path))
                    && !fragment.is_empty()
                    && !anchors.contains(fragment)
                {
                    dead.push(format!("{name}: {target}: no such heading"));
                }
            }
        }
        dead
    }
}

fn is_image(path: &str) -> bool {
    IMAGE_EXTENSIONS
        .iter()
        .any(|extension| path.to_lowercase().ends_with(extension))
}

/// Whether `target` starts with a scheme such as `https:` or `mailto:`.
pub(super) fn is_url(target: &str) -> bool {
    target
        .split(['/', '#'])
        .next()
        .is_some_and(|start| start.contains(':'))
}

/// The path, relative to the repository, of the file that a link in `page` points to. `None` for a URL, an absolute
/// path, or a path that leaves the repository.
pub(super) fn resolve(page: &str, target: &str) -> Option<String> {
    if is_url(target) || target.starts_with('/') {
        return None;
    }
    let file = target.split(['#', '?']).next()?.replace("%20", " ");
    if file.is_empty() {
        return Some(page.to_owned());
    }
    let mut path: Vec<_> = page.split('/').collect();
    path.pop();
    for part in file.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                path.pop()?;
            }
            part => path.push(part),
        }
    }
    Some(path.join("/"))
}

#[cfg(test)]
mod tests {
    use super::super::stage::TempStage;
    use super::*;

    /// Packages a small repository whose `docs/api/page.md` is `page`. The manual goes to `doc/` in the returned stage.
    fn package(test: &str, page: &str) -> (TempStage, Result) {
        let repository = TempStage::new(&format!("{test}-repository"));
        for (name, contents) in [
            ("README.md", "# Title\n"),
            ("CHANGELOG.md", ""),
            ("LICENSE", ""),
            ("src/main.rs", ""),
            ("assets/shown.png", "pixels"),
            ("assets/html.svg", "shapes"),
            ("assets/unused.png", ""),
            ("docs/other.md", "## A heading\n"),
            ("docs/api/page.md", page),
        ] {
            repository.write(name, contents, 0o644).unwrap();
        }
        let stage = TempStage::new(test);
        let result =
            Docs::collect(&repository.path(""))
                .unwrap()
                .install(&stage, "doc", "Preface\n");
        (stage, result)
    }

    fn text(stage: &Stage, name: &str) -> String {
        String::from_utf8(read(&stage.path(name)).unwrap()).unwrap()
    }

    #[test]
    fn links_into_the_source_tree_become_text() {
        let kept = "# Top\n[a](../other.md#a-heading) [b](../../README.md) [c](#top) [d](https://a.example) [e](..)";
        let (stage, result) = package(
            "source",
            &format!("{kept} [`main`](../../src/main.rs#L1) [src](../../src/)"),
        );
        result.unwrap();
        assert_eq!(
            text(&stage, "doc/docs/api/page.md"),
            format!("{kept} `main` src")
        );
        assert_eq!(text(&stage, "doc/README.md"), "Preface\n# Title\n");
        assert!(!stage.path("doc/src").exists());
    }

    #[test]
    fn images_that_pages_show_are_shipped() {
        let page = "![console](../../assets/shown.png) <img src=\"../../assets/html.svg\">";
        let (stage, result) = package("images", page);
        result.unwrap();
        assert_eq!(text(&stage, "doc/docs/api/page.md"), page);
        assert_eq!(text(&stage, "doc/assets/shown.png"), "pixels");
        assert_eq!(text(&stage, "doc/assets/html.svg"), "shapes");
        assert!(!stage.path("doc/assets/unused.png").exists());
    }

    #[test]
    fn a_dead_link_fails_the_packaging() {
        for (page, problem) in [
            ("[x](missing.md)", "missing.md: no such file"),
            (
                "[x](../../src/missing.rs)",
                "../../src/missing.rs: no such file",
            ),
            ("![x](missing.png)", "missing.png: no such file"),
            (
                "[x](../../../README.md)",
                "../../../README.md: no such file",
            ),
            ("[x](/README.md)", "/README.md: no such file"),
            ("[x]: ../../src/main.rs", "../../src/main.rs: no such file"),
            (
                "[x](../other.md#missing)",
                "../other.md#missing: no such heading",
            ),
            ("[x](#missing)", "#missing: no such heading"),
        ] {
            let (stage, result) = package("dead", page);
            let error = result.unwrap_err();
            assert!(
                error.contains(&format!("docs/api/page.md: {problem}")),
                "{error}"
            );
            assert!(!stage.path("doc").exists());
        }
    }
}
