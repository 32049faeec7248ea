//! `cargo xtask manual`: builds the manual as a site with mdBook.
//!
//! As in a package, links into the source tree become plain text. The other links are checked in the generated HTML,
//! because mdBook has its own rules for file names and anchors.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use super::docs::{Docs, is_url, resolve};
use super::stage::{Stage, list_files, read};
use crate::{Result, file_error, root, run, target, tools};

/// mdBook's settings and the style sheet, in `xtask/manual`.
const BOOK_FILES: [&str; 2] = ["book.toml", "manual.css"];
/// The `build-dir` of `book.toml`.
const SITE_DIR: &str = "site";
/// Its `<base>` is an absolute path, which depends on the web server.
const ERROR_PAGE: &str = "site/404.html";

pub(crate) fn build_site() -> Result {
    let mdbook = tools::MDBOOK.find_or_install()?;
    let dir = target("manual");
    if dir.exists() {
        fs::remove_dir_all(&dir).map_err(file_error(&dir))?;
    }
    let book = Stage::new(dir.clone());
    for name in BOOK_FILES {
        book.copy(&root().join("xtask/manual").join(name), name, 0o644)?;
    }
    Docs::collect(&root())?.install_for_site(&Stage::new(book.path("src")))?;
    run("mdbook", Command::new(mdbook).arg("build").arg(&dir))?;

    let mut files = BTreeMap::new();
    for name in list_files(&dir, SITE_DIR)? {
        let contents = read(&dir.join(&name))?;
        files.insert(name, String::from_utf8_lossy(&contents).into_owned());
    }
    files.remove(ERROR_PAGE);
    let dead = dead_links(&files);
    if !dead.is_empty() {
        return Err(format!("the site has dead links:\n{}", dead.join("\n")));
    }
    println!("{}", dir.join(SITE_DIR).join("index.html").display());
    Ok(())
}

/// Describes each relative link whose file or anchor is missing. `files` maps paths to contents.
fn dead_links(files: &BTreeMap<String, String>) -> Vec<String> {
    let mut dead = Vec::new();
    for (name, html) in files.iter().filter(|(name, _)| name.ends_with(".html")) {
        let targets = attributes(html, " href=\"").chain(attributes(html, " src=\""));
        for target in targets.filter(|target| !is_url(target)) {
            let Some(linked) = resolve(name, target).and_then(|path| files.get(&path)) else {
                dead.push(format!("{name}: {target}: no such file"));
                continue;
            };
            if let Some((_, anchor)) = target.split_once('#')
                && !linked.contains(&format!(" id=\"{anchor}\""))
            {
                dead.push(format!("{name}: {target}: no such anchor"));
            }
        }
    }
    dead
}

/// The values of the attributes that begin with `opening`.
fn attributes<'a>(html: &'a str, opening: &'a str) -> impl Iterator<Item = &'a str> {
    html.split(opening)
        .skip(1)
        .filter_map(|rest| rest.split('"').next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_files_and_anchors_are_reported() {
        let page = r##"<h1 id="top"> <a href="#top"> <a href="../b.html#here"> <a href="https://a.example">
            <a href="../b.html#gone"> <a href="../../src/main.rs"> <img src="gone.png">"##;
        let files = [("guides/a.html", page), ("b.html", r#"<h2 id="here">"#)];
        let files = files.map(|(name, html)| (name.to_owned(), html.to_owned()));
        assert_eq!(
            dead_links(&files.into()),
            [
                "guides/a.html: ../b.html#gone: no such anchor",
                "guides/a.html: ../../src/main.rs: no such file",
                "guides/a.html: gone.png: no such file",
            ]
        );
    }
}
