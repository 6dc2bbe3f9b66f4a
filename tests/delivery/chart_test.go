package delivery

import (
	"encoding/json"
	"fmt"
	"maps"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"
)

const (
	template   = "helm template opamp-operator -n opamp-system "
	everything = " -f " + testdata + "everything.yaml"
)

// render returns the objects of a chart by "Kind/namespace/name".
func render(t *testing.T, arguments string) map[string]any {
	t.Helper()
	objects := map[string]any{}
	for document := range strings.SplitSeq(run(t, template+arguments), "\n---\n") {
		object := parse[any](t, document)
		namespace, _ := field(object, "metadata.namespace").(string)
		key := fmt.Sprintf("%s/%s/%s", field(object, "kind"), namespace, field(object, "metadata.name"))
		if objects[key] != nil {
			t.Fatalf("%s appears twice", key)
		}
		objects[key] = object
	}
	return objects
}

// field returns the value at a path such as "spec.ports.0.name", or nil.
func field(value any, path string) any {
	if path == "" {
		return value
	}
	step, rest, _ := strings.Cut(path, ".")
	switch value := value.(type) {
	case map[string]any:
		return field(value[step], rest)
	case []any:
		if index, err := strconv.Atoi(step); err == nil && index < len(value) {
			return field(value[index], rest)
		}
	}
	return nil
}

func TestChartPassesLint(t *testing.T) {
	run(t, "helm lint --strict "+chart)
	run(t, "helm lint --strict "+chart+everything)
}

func TestChartRendersValues(t *testing.T) {
	type testCase struct {
		It, Error string
		Values    json.RawMessage
		Expect    map[string]any
	}
	for _, test := range parse[[]testCase](t, read(t, testdata+"chart_test.yaml")) {
		t.Run(test.It, func(t *testing.T) {
			arguments := chart + " -f - < " + save(t, string(test.Values))
			if test.Error != "" {
				fails(t, template+arguments, test.Error)
				return
			}
			objects := render(t, arguments)
			for key, expected := range test.Expect {
				object, path, _ := strings.Cut(key, " ")
				if path != "" && objects[object] == nil {
					t.Errorf("%s is missing", object)
				} else if found := field(objects[object], path); !reflect.DeepEqual(found, expected) {
					t.Errorf("%s is %v, expected %v", key, found, expected)
				}
			}
		})
	}
}

func TestEverythingButDeploymentAndServiceCanBeTurnedOff(t *testing.T) {
	objects := render(t, chart+" --no-hooks --set createNamespaces=false,crds.enabled=false,serviceAccount.create=false"+
		",rbac.create=false,rbac.userRoles=false,admissionPolicy.enabled=false,podDisruptionBudget.enabled=false")
	if len(objects) != 2 {
		t.Error(slices.Sorted(maps.Keys(objects)))
	}
}

func TestEditorsMayWriteAgentsOnlyWithTheAdmissionPolicy(t *testing.T) {
	for _, enabled := range []bool{true, false} {
		role := render(t, fmt.Sprint(chart, " --set admissionPolicy.enabled=", enabled))["ClusterRole//opamp-operator-edit"]
		if resources := field(role, "rules.0.resources").([]any); slices.Contains(resources, "agents") != enabled {
			t.Errorf("policy enabled: %v, resources: %v", enabled, resources)
		}
	}
}

func TestValuesInTheDocsAreValid(t *testing.T) {
	examples := captures("(?s)# values.yaml\n(.*?)```", run(t, "cat docs/*.md docs/tasks/*.md"))
	if len(examples) == 0 {
		t.Fatal("the docs contain no values")
	}
	for _, values := range examples {
		render(t, chart+" -f "+save(t, values))
	}
}

func TestVersionsAgree(t *testing.T) {
	version := captures(`(?m)^version = "(.*)"`, read(t, "Cargo.toml"))[0]
	prints(t, "grep -E '^(version|appVersion):' "+chart+"/Chart.yaml", "version: "+version+"\nappVersion: "+version)
	prints(t, "grep -rhoE '/opamp-operator:[0-9.]+' README.md Dockerfile config docs | sort -u", "/opamp-operator:"+version)
	prints(t, "grep -oE 'rust:[0-9.]+' Dockerfile", "rust:"+captures(`channel = "(.*)"`, read(t, "rust-toolchain.toml"))[0])
}

func TestReleasedChartNamesThePublishedImage(t *testing.T) {
	folder, image := t.TempDir(), "ghcr.io/example/opamp-operator@sha256:"+strings.Repeat("a", 64)
	run(t, "charts/package.sh "+image+" https://github.com/example/opamp-operator "+folder)
	objects := render(t, folder+"/*.tgz"+everything)
	if found := field(objects["Deployment/opamp-system/opamp-operator"], "spec.template.spec.containers.0.image"); found != image {
		t.Errorf("the image is %v", found)
	}
	link := field(objects["PrometheusRule/opamp-system/opamp-operator"], "spec.groups.0.rules.0.annotations.runbook_url")
	if !strings.HasPrefix(link.(string), "https://github.com/example/opamp-operator/blob/v") {
		t.Errorf("the runbook is %v", link)
	}
	run(t, "grep 'image: "+image+"' "+folder+"/install.yaml")
	run(t, "grep 'image: "+image+"' "+folder+"/quickstart.yaml")
}

// The definitions of other projects' kinds, by Go module.
var definitions = map[string]string{
	"github.com/cert-manager/cert-manager@v1.21.2":               "deploy/crds/cert-manager.io_certificates.yaml",
	"github.com/prometheus-operator/prometheus-operator@v0.93.0": "example/prometheus-operator-crd/*_{servicemonitors,prometheusrules}.yaml",
	"sigs.k8s.io/gateway-api@v1.6.0":                             "config/crd/standard/*_tlsroutes.yaml",
}

// startAPIServer points $KUBECTL and helm to a new API server.
func startAPIServer(t *testing.T) {
	for _, export := range captures(`export (.*)'`, run(t, "CP_KCM=0 tests/controlplane/up.sh")) {
		name, value, _ := strings.Cut(export, "='")
		t.Setenv(name, value)
	}
	t.Cleanup(func() { run(t, "tests/controlplane/down.sh $CP_DIR") })
}

func TestAPIServerAcceptsEveryPart(t *testing.T) {
	manifests := run(t, template+chart+everything)
	templates, _ := filepath.Glob(chart + "/templates/*.yaml")
	for _, file := range templates {
		if !strings.Contains(manifests, strings.TrimPrefix(file, "charts/")) {
			t.Errorf("everything.yaml does not turn on %s", file)
		}
	}
	startAPIServer(t)
	for module, files := range definitions {
		folder := parse[struct{ Dir string }](t, run(t, "go mod download -json "+module)).Dir
		run(t, "for file in "+folder+"/"+files+"; do $KUBECTL create -f $file; done")
	}
	run(t, `$KUBECTL apply --server-side -k config/default
		$KUBECTL wait crds --all --for=condition=Established
		$KUBECTL create namespace 2024
		$KUBECTL -n opamp-system create serviceaccount default
		$KUBECTL label namespace opamp-system pod-security.kubernetes.io/{enforce,warn}=restricted`)
	dryRun := " | $KUBECTL apply --server-side --dry-run=server --warnings-as-errors -f -"
	run(t, template+chart+everything+dryRun)
	run(t, template+chart+everything+" --set watchAllNamespaces=true"+dryRun)
}

func TestChartNeitherAdoptsNorDeletesNamespaces(t *testing.T) {
	startAPIServer(t)
	run(t, "$KUBECTL create namespace existing")
	run(t, "helm install opamp-operator "+chart+" --set 'watchNamespaces={existing,new}'")
	run(t, "helm upgrade opamp-operator "+chart+" --set 'watchNamespaces={other}'")
	run(t, "helm rollback opamp-operator")
	run(t, "helm uninstall opamp-operator")
	prints(t, "$KUBECTL get namespaces existing new other -o jsonpath='{..phase}'", "Active Active Active")
	prints(t, "$KUBECTL get namespace existing -o jsonpath='{.metadata.annotations}'", "")
}
