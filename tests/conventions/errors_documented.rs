//! Checks that `docs/reference/errors.md` lists every error reason, and that every reason is used.

use mainstem::base::RetryClass;
use mainstem::base::reason;
use mainstem::frontend::grpc::grpc_code;
use mainstem::wire::code_name;

use super::docs_sync::{in_sync, root, sources};

const TABLE: &str = "| reason | code | retry | what it means, what to do |\n|---|---|---|---|\n";

#[test]
fn error_reference_is_up_to_date() {
    const PAGE: &str = "docs/reference/errors.md";
    let page = std::fs::read_to_string(root().join(PAGE)).unwrap();
    let (text, _) = page.split_once(TABLE).expect("the page has the table's header");
    let mut expected = format!("{text}{TABLE}");
    for reason in reason::ALL {
        let retry = match reason.or {
            Some(_) => "see `retry`",
            None => reason.retry.as_str(),
        };
        let classes = std::iter::once(reason.retry).chain(reason.or);
        let mut codes = Vec::from_iter(classes.map(|class| code_name(grpc_code(reason.status_code(class)))));
        codes.dedup();
        let (word, code, meaning) = (reason.word, codes.join(" or "), reason.meaning);
        expected += &format!("| `{word}` | {code} | {retry} | {meaning} |\n");
    }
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
