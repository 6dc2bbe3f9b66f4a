//! The result of `plan`, for terminals and for pull requests.

use crate::{
    terminal::{BOLD, Page, RED, YELLOW, count},
    validate::report::{ReportFormat, Strictness, ValidationReport},
};

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
pub(super) enum PlanFormat {
    /// A few lines for each fleet.
    Text,
    /// Annotations for GitHub Actions.
    Github,
    /// A comment for a pull request, or the summary of a job.
    Markdown,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum PlanVerdict {
    Works,
    Warns,
    Fails,
}

/// The description of one fleet. No line begins with text from an agent, so none can be a command or end a code block.
pub(super) struct FleetSection {
    pub verdict: PlanVerdict,
    pub title: String,
    pub lines: Vec<String>,
    /// A table of the agents whose offer changes.
    pub agents: Vec<String>,
}

pub(super) struct PlanReport {
    pub validation: ValidationReport,
    /// What the plan could not consider.
    pub notes: Vec<String>,
    /// The affected fleets. `None` if only the files were checked.
    pub fleets: Option<Vec<FleetSection>>,
}

impl PlanReport {
    pub fn exit_code(&self) -> u8 {
        let fails = |fleet: &FleetSection| match fleet.verdict {
            PlanVerdict::Works => false,
            PlanVerdict::Warns => self.validation.strictness == Strictness::WarningsFail,
            PlanVerdict::Fails => true,
        };
        u8::from(self.validation.fails() || self.fleets.iter().flatten().any(fails))
    }

    pub fn render(&self, format: PlanFormat) -> Page {
        if format == PlanFormat::Github {
            return self.annotations();
        }
        let mut page = self.validation.render(ReportFormat::Text);
        self.notes.iter().for_each(|note| page.styled(YELLOW, note));
        for fleet in self.fleets.iter().flatten() {
            page.line("");
            page.styled(if fleet.verdict == PlanVerdict::Fails { RED.bold() } else { BOLD }, &fleet.title);
            fleet.lines.iter().for_each(|line| page.line(format!("  {}", without_commands(line))));
        }
        if format == PlanFormat::Markdown {
            return format!("### {}\n\n```text\n{page}```", self.summary()).lines().collect();
        }
        page.line("");
        page.styled(BOLD, self.summary());
        page
    }

    fn annotations(&self) -> Page {
        let mut page = self.validation.render(ReportFormat::Github);
        self.notes.iter().for_each(|note| page.line(format!("::warning::{note}")));
        for fleet in self.fleets.iter().flatten() {
            let level = match fleet.verdict {
                PlanVerdict::Works => "notice",
                PlanVerdict::Warns => "warning",
                PlanVerdict::Fails => "error",
            };
            let lines = [&fleet.title].into_iter().chain(&fleet.lines);
            let lines: Vec<_> = lines.map(|line| without_commands(line).replace('%', "%25")).collect();
            page.line(format!("::{level} title=opamp plan::{}", lines.join("%0A  ")));
        }
        page.line(self.summary());
        page
    }

    fn summary(&self) -> String {
        let Some(fleets) = &self.fleets else {
            return format!(
                "No plan: {}",
                if self.validation.errors() == 0 { "no cluster" } else { "the files have errors" }
            );
        };
        let failing = fleets.iter().filter(|it| it.verdict == PlanVerdict::Fails).count();
        let fails_by_warnings = failing == 0 && self.validation.errors() == 0 && self.exit_code() > 0;
        let remark = if fails_by_warnings { "; --strict refuses the warnings" } else { "" };
        format!("Plan: {} affected, {failing} would fail{remark}", count(fleets.len(), "fleet"))
    }
}

/// GitHub Actions and Azure Pipelines run `##[…]` and `##vso[…]` even in the middle of a line.
fn without_commands(line: &str) -> String {
    line.replace("#[", "#\\[").replace("#vso[", "#vso\\[")
}
