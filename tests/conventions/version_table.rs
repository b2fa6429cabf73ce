//! Generates the manual's table of cluster versions from `Feature`.

use mainstem::protocol::feature::Feature;

use crate::docs_sync::{in_sync, root};

const PAGE: &str = "docs/reference/versions.md";
const BEGIN: &str = "<!-- begin generated: features -->";
const END: &str = "<!-- end generated -->";

#[test]
fn version_table_is_up_to_date() {
    let page = std::fs::read_to_string(root().join(PAGE)).unwrap();
    let (before, rest) = page.split_once(BEGIN).expect("the table's first marker");
    let (_, after) = rest.split_once(END).expect("the table's last marker");
    let mut table = String::from("| Version | Enables |\n|--:|---|\n");
    for feature in Feature::ALL {
        table += &format!("| {} | {} |\n", feature.version(), feature.description());
    }
    in_sync(PAGE, &format!("{before}{BEGIN}\n\n{table}\n{END}{after}"));
}
