//! Checks that `docs/reference/errors.md` lists every error reason, and that every reason is used.

use mainstem::base::RetryClass;
use mainstem::base::reason::{self, Reason};
use mainstem::frontend::grpc::grpc_code;
use mainstem::wire::code_name;

use super::docs_sync::{in_sync, root, sources};

const GENERATED: &str = "<!-- The rest is generated from src/core/base/reason.rs. -->\n";

/// The tables of the page, each with the retry class of its reasons. `None` stands for the reasons that have two.
const TABLES: [(&str, Option<RetryClass>); 4] = [
    ("Class `did_not_happen`", Some(RetryClass::DidNotHappen)),
    ("Class `may_have_happened`", Some(RetryClass::MayHaveHappened)),
    ("Class `cannot_work`", Some(RetryClass::CannotWork)),
    ("Class given by the error's `retry`", None),
];

#[test]
fn error_reference_is_up_to_date() {
    const PAGE: &str = "docs/reference/errors.md";
    let page = std::fs::read_to_string(root().join(PAGE)).unwrap();
    let (text, _) = page.split_once(GENERATED).expect("the page has the marker");
    let mut expected = format!("{text}{GENERATED}");
    for (title, class) in TABLES {
        expected += &format!("\n### {title}\n\n| reason | code | meaning |\n|---|---|---|\n");
        let is_in_table = |reason: &&Reason| reason.or.is_none().then_some(reason.retry) == class;
        for reason in reason::ALL.iter().filter(is_in_table) {
            let classes = std::iter::once(reason.retry).chain(reason.or);
            let mut codes = Vec::from_iter(classes.map(|class| code_name(grpc_code(reason.status_code(class)))));
            codes.dedup();
            let (word, code, meaning) = (reason.word, codes.join(" or "), reason.meaning);
            expected += &format!("| `{word}` | {code} | {meaning} |\n");
        }
    }
    assert!(
        reason::ALL
            .iter()
            .all(|r| expected.contains(&format!("| `{}` |", r.word)))
    );
    in_sync(PAGE, &expected);
}

#[test]
fn every_reason_is_used() {
    let mut files = Vec::new();
    sources(&root().join("src"), &mut files);
    let is_given = |word: &str| files.iter().any(|(_, text)| text.contains(&format!("reason::{word}")));
    let unused: Vec<_> = reason::ALL
        .iter()
        .filter(|r| !is_given(r.word))
        .map(|r| r.word)
        .collect();
    assert!(unused.is_empty(), "declared but never returned: {unused:?}");
    let words: Vec<_> = reason::ALL.iter().map(|r| r.word).collect();
    assert!(words.is_sorted() && words.len() > 90);
    assert!(reason::ALL.iter().all(|r| r.or != Some(RetryClass::CannotWork)));
}
