//! The table of the part `overload`, which has a column for each set-up and no rival.

use super::tables::{cell, head, row};
use crate::bench::parts::overload::cell::recovery_text;
use crate::bench::parts::overload::matrix::{Request, Setup};
use crate::bench::results::{CAPACITY, OWN, RECOVERY, Results, TIMELY_SHARE};

fn figures(results: &Results, workload: &str, remarks: &mut String) -> String {
    let mut cells = Vec::new();
    for setup in Setup::ALL {
        let system = setup.system(OWN);
        let get = |metric| results.get(workload, metric, &system);
        if let Some(reason) = results.run["void"][&system][workload].as_str() {
            *remarks += &format!("* {}, {workload}: {reason}.\n", setup.name());
            cells.push("void".to_owned());
        } else if let Some(recovery) = get(RECOVERY) {
            cells.push(recovery_text(recovery.median()));
        } else {
            let figure = get(TIMELY_SHARE).or(get(CAPACITY));
            cells.push(figure.map(cell).unwrap_or_default());
        }
    }
    cells.join(" | ")
}

pub(super) fn table(results: &Results) -> String {
    let setups = Setup::ALL.map(Setup::name);
    let mut text = head(&[&["Request", "Load"], &setups[..]].concat());
    let mut remarks = String::new();
    for request in Request::ALL {
        let capacities = figures(results, request.name(), &mut remarks);
        text += &row(&[request.name(), CAPACITY.name, &capacities]);
        for load in request.loads() {
            let cells = figures(results, &request.workload(load), &mut remarks);
            text += &row(&["", &load.to_string(), &cells]);
        }
    }
    if !remarks.is_empty() {
        text += &format!("\nVoid cells:\n\n{remarks}");
    }
    text
}
