//! Finds the cause of a failure in a process's output, and puts it first.

use opamp::text::{ERROR_LIMIT, shorten};

use super::{output::Printed, reaper::Exit};

/// The words with which a collector wraps its errors. They say nothing, and push the cause out of sight.
const WRAPPERS: [&str; 5] = [
    "failed to get config: ",
    "cannot unmarshal the configuration: ",
    "decoding failed due to the following error(s):",
    "cannot start pipelines: ",
    "invalid configuration: ",
];

/// A collector repeats its error after these words.
const REPETITION: &str = "collector server run finished with error";

/// How far from the end a line with an error can be, and still be the cause.
const RECENT_LINES: usize = 12;

/// Returns why a process has ended: its own words, and then how `subject` has ended.
pub fn explain(printed: &Printed, exit: Exit, subject: &str) -> String {
    let lines: Vec<_> = printed.tail.iter().map(String::as_str).collect();
    let words = match (&printed.panic, exit) {
        (Some(panic), _) => panic.clone(),
        // A process that is killed has no last words.
        (None, Exit::Signal(_)) => String::new(),
        (None, Exit::Code(_)) => cause(&lines),
    };
    if words.is_empty() {
        return format!("{subject} {exit}");
    }
    format!("{} ({subject} {exit})", shorten(&words, ERROR_LIMIT - 100))
}

fn cause(lines: &[&str]) -> String {
    if let Some(start) = lines.iter().rposition(|line| line.starts_with("Error: ")) {
        return cause_of_collector(&lines[start..]);
    }
    let recent = &lines[lines.len().saturating_sub(RECENT_LINES)..];
    let names_error = |line: &&str| ["error", "fail", "fatal"].iter().any(|word| line.to_lowercase().contains(word));
    let Some(start) = recent.iter().rposition(names_error) else {
        return recent.last().map(|line| line.trim().to_owned()).unwrap_or_default();
    };
    let details = recent[start + 1..].iter().take_while(|line| line.starts_with([' ', '\t'])).map(|line| line.trim());
    let first = without_log_fields(recent[start].trim());
    details.chain([first.as_str()]).collect::<Vec<_>>().join("; ")
}

/// A collector's error has one line for each level of its configuration, the innermost last.
fn cause_of_collector(lines: &[&str]) -> String {
    let once = lines.iter().take_while(|line| !line.contains(REPETITION));
    let bare = once.map(|line| {
        let line =
            WRAPPERS.iter().fold(line.trim_start_matches("Error: ").to_owned(), |it, wrapper| it.replace(wrapper, ""));
        line.trim().trim_end_matches(':').to_owned()
    });
    let mut parts: Vec<_> = bare.filter(|line| !line.is_empty()).collect();
    parts.reverse();
    parts.join("; ")
}

/// Returns why an agent has refused a reload. Prometheus logs the cause first, and then only that there were errors.
pub fn cause_of_refusal(printed: &Printed) -> String {
    let refusal = without_log_fields(&printed.failure);
    if printed.before_failure.to_lowercase().contains("level=error") {
        return format!("{}; {refusal}", without_log_fields(&printed.before_failure));
    }
    refusal
}

/// Returns a line of logfmt, such as those of Prometheus, from its error or its message on.
fn without_log_fields(line: &str) -> String {
    let from = |field: &str| {
        line.split_once(field).map(|(_, rest)| rest.trim_matches('"').replace("\\\"", "\"").replace("\\n", " "))
    };
    from(" err=").or_else(|| from(" msg=")).unwrap_or_else(|| line.into())
}

#[cfg(test)]
mod tests {
    use super::{super::Forward, *};

    fn explained(output: &str, exit: Exit) -> String {
        let mut printed = Printed::default();
        for line in output.lines() {
            printed.add(line, &Forward::Nothing);
        }
        explain(&printed, exit, "it")
    }

    #[test]
    fn cause_comes_first() {
        let typo = "failed to get config: cannot unmarshal the configuration: decoding failed due to the following error(s):\n\n\
            'exporters' error reading configuration for \"debug\": decoding failed due to the following error(s):\n\n\
            'debugexporter.Config' has invalid keys: foo";
        for (output, expected) in [
            (
                &*format!("Error: {typo}\n2026/12/29 collector server run finished with error: {typo}"),
                "'debugexporter.Config' has invalid keys: foo; 'exporters' error reading configuration for \"debug\"",
            ),
            (&format!("starting\npanic: nil map\n{}", "goroutine 1 [running]:\n".repeat(500)), "panic: nil map"),
            (
                "Checking a.yml\n  FAILED: yaml: unmarshal errors:\n  line 3: field x not found",
                "line 3: field x not found; FAILED: yaml: unmarshal errors:",
            ),
            ("ts=1 level=error msg=\"Unable to start\" err=\"port in use\"\nts=2 level=info msg=Bye", "port in use"),
            ("one\nlast words", "last words"),
        ] {
            assert_eq!(explained(output, Exit::Code(1)), format!("{expected} (it exited with code 1)"));
        }
    }

    #[test]
    fn old_error_is_not_blamed_for_a_signal() {
        assert_eq!(explained("error: backend is slow", Exit::Signal(11)), "it was ended by signal 11");
    }
}
