package delivery

import (
	"encoding/json"
	"strings"
	"testing"

	lua "github.com/yuin/gopher-lua"
)

func TestFluxExampleHasValidValues(t *testing.T) {
	source, release, _ := strings.Cut(read(t, "config/flux/opamp-operator.yaml"), "\n---\n")
	reference := field(parse[any](t, release), "spec.chart.spec")
	if field(reference, "sourceRef.name") != field(parse[any](t, source), "metadata.name") {
		t.Error("the HelmRelease names another source")
	}
	values := parse[struct{ Spec map[string]json.RawMessage }](t, release).Spec["values"]
	render(t, field(reference, "chart").(string)+" -f "+save(t, string(values)))
}

// The script comes from the generated ConfigMap, and runs in Argo CD's interpreter without the optional libraries.
func TestArgoCDReportsHealth(t *testing.T) {
	const folder = "config/argocd/resource_customizations/opamp.dev/_/"
	type testCase struct {
		InputPath    string
		HealthStatus map[string]string
	}
	scripts := parse[struct{ Data map[string]string }](t, read(t, "config/argocd/argocd-cm.yaml")).Data
	for _, test := range parse[struct{ Tests []testCase }](t, read(t, folder+"health_test.yaml")).Tests {
		t.Run(test.InputPath, func(t *testing.T) {
			object := parse[any](t, read(t, folder+test.InputPath))
			state := lua.NewState(lua.Options{SkipOpenLibs: true})
			defer state.Close()
			lua.OpenBase(state)
			state.SetGlobal("obj", toLua(state, object))
			if err := state.DoString(scripts["resource.customizations.health.opamp.dev_"+field(object, "kind").(string)]); err != nil {
				t.Fatal(err)
			}
			for _, key := range []string{"status", "message"} {
				if found := state.GetField(state.Get(-1), key).String(); found != test.HealthStatus[key] {
					t.Errorf("%s is %q, expected %q", key, found, test.HealthStatus[key])
				}
			}
		})
	}
}

func toLua(state *lua.LState, value any) lua.LValue {
	table := state.NewTable()
	switch value := value.(type) {
	case bool:
		return lua.LBool(value)
	case float64:
		return lua.LNumber(value)
	case string:
		return lua.LString(value)
	case []any:
		for _, item := range value {
			table.Append(toLua(state, item))
		}
	case map[string]any:
		for key, item := range value {
			table.RawSetString(key, toLua(state, item))
		}
	default:
		return lua.LNil
	}
	return table
}
