//! The result of `validate`, for people and for CI systems.

use std::fmt;

use crate::terminal::{Page, count};

#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum ReportFormat {
    /// One line for each problem.
    Text,
    /// Annotations for GitHub Actions.
    Github,
    /// XML with one test case for each file.
    Junit,
}

#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum DiagnosticLevel {
    Error,
    Warning,
}

impl DiagnosticLevel {
    fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
        }
    }
}

#[derive(Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Diagnostic {
    pub file: String,
    pub line: u64,
    pub level: DiagnosticLevel,
    pub message: String,
}

impl Diagnostic {
    fn annotation(&self) -> String {
        let file = self.file.replace('%', "%25").replace(':', "%3A").replace(',', "%2C");
        format!("::{} file={file},line={}::{}", self.level.name(), self.line, self.message.replace('%', "%25"))
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}: {}: {}", self.file, self.line, self.level.name(), self.message)
    }
}

#[derive(Default)]
pub(crate) struct ValidationReport {
    pub files: Vec<String>,
    /// The number of resources of `opamp.dev`.
    pub objects: usize,
    pub diagnostics: Vec<Diagnostic>,
}

impl ValidationReport {
    pub fn errors(&self) -> usize {
        self.diagnostics.iter().filter(|diagnostic| diagnostic.level == DiagnosticLevel::Error).count()
    }

    pub fn render(&self, format: ReportFormat) -> Page {
        let (errors, warnings) =
            (count(self.errors(), "error"), count(self.diagnostics.len() - self.errors(), "warning"));
        let summary = format!("{}: {errors}, {warnings}", count(self.objects, "resource"));
        match format {
            ReportFormat::Text => self.diagnostics.iter().map(Diagnostic::to_string).chain([summary]).collect(),
            ReportFormat::Github => self.diagnostics.iter().map(Diagnostic::annotation).chain([summary]).collect(),
            ReportFormat::Junit => self.junit(),
        }
    }

    fn junit(&self) -> Page {
        let lines = |file: &str, level| -> Vec<String> {
            let found = self.diagnostics.iter().filter(|it| it.file == file && it.level == level);
            found.map(|diagnostic| escape_xml(&diagnostic.to_string())).collect()
        };
        let failures = self.files.iter().filter(|file| !lines(file, DiagnosticLevel::Error).is_empty()).count();
        let mut page = Page::default();
        page.line(r#"<?xml version="1.0" encoding="UTF-8"?>"#);
        page.line(format!(r#"<testsuite name="opamp" tests="{}" failures="{failures}">"#, self.files.len()));
        for file in &self.files {
            page.line(format!(r#"  <testcase classname="opamp" name="{}">"#, escape_xml(file)));
            for (element, level) in [("failure", DiagnosticLevel::Error), ("system-out", DiagnosticLevel::Warning)] {
                let text = lines(file, level).join("&#10;");
                if !text.is_empty() {
                    page.line(format!("    <{element}>{text}</{element}>"));
                }
            }
            page.line("  </testcase>");
        }
        page.line("</testsuite>");
        page
    }
}

fn escape_xml(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
