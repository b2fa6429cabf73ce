//! Formats an error together with its causes.

/// Joins the messages of an error and all of its sources.
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        // Some errors include their source's text already, or add nothing to it.
        if !text.ends_with(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Failed(&'static str, #[source] Option<Box<Failed>>);

    #[test]
    fn nothing_is_repeated() {
        let refused = Failed("refused", None);
        let connect = Failed("connect", Some(Box::new(refused)));
        let again = Failed("connect", Some(Box::new(connect)));
        let whole = Failed("transport: connect", Some(Box::new(again)));
        assert_eq!(error_chain(&whole), "transport: connect: refused");
    }
}
