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
    /// Something was not checked. It never fails a run.
    Notice,
}

impl DiagnosticLevel {
    fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Notice => "notice",
        }
    }
}

/// Whether warnings fail a run.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Strictness {
    #[default]
    WarningsPass,
    WarningsFail,
}

/// The flag that `validate` and `plan` share.
#[derive(clap::Args)]
pub(crate) struct StrictArgument {
    /// Exit with 1 also if there is a warning.
    #[arg(long)]
    strict: bool,
}

impl StrictArgument {
    pub fn strictness(&self) -> Strictness {
        if self.strict { Strictness::WarningsFail } else { Strictness::WarningsPass }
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
    pub strictness: Strictness,
}

impl ValidationReport {
    pub fn errors(&self) -> usize {
        self.count(DiagnosticLevel::Error)
    }

    fn count(&self, level: DiagnosticLevel) -> usize {
        self.diagnostics.iter().filter(|diagnostic| diagnostic.level == level).count()
    }

    pub fn fails(&self) -> bool {
        self.diagnostics.iter().any(|diagnostic| self.is_failure(diagnostic))
    }

    fn is_failure(&self, diagnostic: &Diagnostic) -> bool {
        match diagnostic.level {
            DiagnosticLevel::Error => true,
            DiagnosticLevel::Warning => self.strictness == Strictness::WarningsFail,
            DiagnosticLevel::Notice => false,
        }
    }

    pub fn render(&self, format: ReportFormat) -> Page {
        let errors = count(self.errors(), "error");
        let warnings = count(self.count(DiagnosticLevel::Warning), "warning");
        let summary = format!("{}: {errors}, {warnings}", count(self.objects, "resource"));
        match format {
            ReportFormat::Text => self.diagnostics.iter().map(Diagnostic::to_string).chain([summary]).collect(),
            ReportFormat::Github => self.diagnostics.iter().map(Diagnostic::annotation).chain([summary]).collect(),
            ReportFormat::Junit => self.junit(),
        }
    }

    fn junit(&self) -> Page {
        let of_file = |file: &str| -> (Vec<_>, Vec<_>) {
            self.diagnostics.iter().filter(|it| it.file == file).partition(|it| self.is_failure(it))
        };
        let failures = self.files.iter().filter(|file| !of_file(file).0.is_empty()).count();
        let mut page = Page::default();
        page.line(r#"<?xml version="1.0" encoding="UTF-8"?>"#);
        page.line(format!(r#"<testsuite name="opamp" tests="{}" failures="{failures}">"#, self.files.len()));
        for file in &self.files {
            page.line(format!(r#"  <testcase classname="opamp" name="{}">"#, escape_xml(file)));
            let (failing, others) = of_file(file);
            for (element, diagnostics) in [("failure", failing), ("system-out", others)] {
                let lines: Vec<_> = diagnostics.iter().map(|diagnostic| escape_xml(&diagnostic.to_string())).collect();
                let text = lines.join("&#10;");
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
