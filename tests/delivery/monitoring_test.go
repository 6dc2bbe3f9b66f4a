package delivery

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// query is an alert rule, or a target of a dashboard panel.
type query struct{ Alert, Expr string }

func alerts(t *testing.T) (all []query) {
	for _, group := range parse[struct{ Groups []struct{ Rules []query } }](t, read(t, chart+"/files/alerts.yaml")).Groups {
		all = append(all, group.Rules...)
	}
	return all
}

func dashboardQueries(t *testing.T) (all []query) {
	for _, panel := range parse[struct{ Panels []struct{ Targets []query } }](t, read(t, chart+"/files/dashboard.json")).Panels {
		all = append(all, panel.Targets...)
	}
	return all
}

func TestAlertsFireOnlyAfterAFault(t *testing.T) {
	run(t, "promtool test rules "+testdata+"alerts_test.yaml")
}

func TestEachAlertHasATestAndARunbookSection(t *testing.T) {
	for _, rule := range alerts(t) {
		run(t, "grep -w 'alertname: "+rule.Alert+"' "+testdata+"alerts_test.yaml")
		run(t, "grep -x '### "+rule.Alert+"' docs/runbook.md")
	}
}

func TestDashboardQueriesAreValid(t *testing.T) {
	rules := "groups:\n- name: dashboard\n  rules:\n"
	for index, query := range dashboardQueries(t) {
		rules += fmt.Sprintf("  - {record: query%d, expr: %q}\n", index, strings.ReplaceAll(query.Expr, "$__rate_interval", "5m"))
	}
	run(t, "promtool check rules "+save(t, rules))
}

// /metrics shows an outcome only after it has happened, so outcomes are compared with the docs.
func TestQueriesUseDocumentedMetricsAndOutcomes(t *testing.T) {
	for _, query := range append(alerts(t), dashboardQueries(t)...) {
		for _, metric := range captures(`(opamp_operator_\w+)`, query.Expr) {
			row := run(t, "grep '^| `"+metric+"`' docs/operations.md")
			for _, outcomes := range captures(`outcome[=!~]+"(.*?)"`, query.Expr) {
				for outcome := range strings.SplitSeq(outcomes, "|") {
					if !strings.Contains(row, "`"+outcome+"`") {
						t.Errorf("%s has no outcome %s", metric, outcome)
					}
				}
			}
		}
	}
}

// queriesMatchTheMetrics is a step of TestLifeCycle, because it needs replicas that have served agents.
func queriesMatchTheMetrics(t *testing.T) {
	page := ""
	for _, pod := range replicas(t) {
		page += run(t, "kubectl get --raw /api/v1/namespaces/opamp-system/pods/"+pod+":8080/proxy/metrics") + "\n"
	}
	for _, query := range append(alerts(t), dashboardQueries(t)...) {
		used := captures(`(\w+)[=!~]+"`, query.Expr)
		for _, list := range captures(`by \((.*?)\)`, query.Expr) {
			used = append(used, captures(`(\w+)`, list)...)
		}
		for _, metric := range captures(`(opamp_operator_\w+)`, query.Expr) {
			sample := regexp.MustCompile(`(?m)^` + metric + `[{ ].*`).FindString(page)
			labels := append(captures(`(\w+)="`, sample), "job", "namespace", "pod") // Prometheus adds these three
			if sample == "" || slices.ContainsFunc(used, func(label string) bool { return !slices.Contains(labels, label) }) {
				t.Errorf("%s does not match /metrics, which has %q", query.Expr, sample)
			}
		}
	}
}
