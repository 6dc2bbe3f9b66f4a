package delivery

import (
	"os"
	"strings"
	"testing"
	"time"
)

const (
	agentCount      = 300
	collector       = "kubectl -n telemetry get agents -l opamp.dev/fleet=edge -o jsonpath="
	collectorHealth = collector + `'{..conditions[?(@.type=="Healthy")].status}'`
	official        = "kubectl -n telemetry get agents -l opamp.dev/fleet=official -o jsonpath="
	collectorLog    = "kubectl -n telemetry logs daemonset/collector"
	operatorLog     = "kubectl -n opamp-system logs -l app.kubernetes.io/name=opamp-operator --tail=-1"
)

// Each step continues with the cluster of the previous one. The cluster has one node, and so one collector.
func TestLifeCycle(t *testing.T) {
	if os.Getenv("OPAMP_TEST_PODS") == "" {
		t.Fatal("this test changes the cluster in KUBECONFIG; run it with: make pods")
	}
	step := func(name string, test func(*testing.T)) {
		if !t.Run(name, test) {
			state, _ := try("set +e; kubectl get pods,fleets -A -o wide; kubectl events -A --types=Warning | tail -n 20; " +
				collector + "'{.items[*].status}'; " + operatorLog + " --tail=30; " + collectorLog + " --tail=10 | cut -c-400")
			t.Fatal(state)
		}
	}
	step("the commands of the README configure a collector", quickStart)
	step("all pods meet restricted Pod Security", enforcePodSecurity)
	step("helm test passes", helmTest)
	step("only a forwarded port reaches the live page", livePage)
	step("the port between replicas refuses a pod without their key", replicaPort)
	step("a token for another audience is refused", wrongAudience)
	step("other namespaces are not managed", otherNamespaces)
	// It waits half a minute for its certificate, so it starts some steps before its test.
	step("the plugin starts a collector under the official supervisor", startOfficialSupervisor)
	step("the collector gets a certificate", collectorIsServed)
	step("it stays healthy with the certificate", func(t *testing.T) { waitFor(t, collectorHealth, "^True$") })
	step("it keeps its Agent and its certificate when its container restarts", restartContainer)
	step("the plugin restarts it", restartCollector)
	step("the commands of the docs change, break and repair its configuration", changeBreakUndo)
	step("helm --wait refuses broken edits", helmRefusesBrokenEdits)
	step("the official supervisor keeps its Agent when its container restarts", restartOfficialSupervisor)
	step("alerts and dashboard match /metrics", queriesMatchTheMetrics)

	identity := collector + "'{.items[*].metadata.uid}'; kubectl -n telemetry get pods -l app.kubernetes.io/name=collector" +
		" -o jsonpath='{..containerStatuses[0].containerID}'; kubectl -n opamp-system get configmap opamp-ca -o jsonpath='{.data}'"
	before := run(t, identity)
	step("300 agents reconnect once during an upgrade", upgrade)
	step("each replica accepts a custom message", sendCustomMessage)
	step("the collector survives a rollback", rollback)
	step("the collector survives uninstall and install", reinstall)
	step("the Agent, its container and the CA are the same", func(t *testing.T) { prints(t, identity, before) })
	step("the Agent of a deleted pod is removed", deletePod)
	step("the plugin sees agents without an object", pluginReadsTheTable)
}

// commands returns the lines of all `sh` blocks in a section of a page.
func commands(t *testing.T, page, title string) (lines []string) {
	_, section, _ := strings.Cut(read(t, page), "\n## "+title+"\n")
	section, _, _ = strings.Cut(section, "\n## ")
	for _, block := range captures("(?s)```sh\n(.*?)\n```", section) {
		lines = append(lines, strings.Split(block, "\n")...)
	}
	if len(lines) == 0 {
		t.Fatalf("%s has no commands under %q", page, title)
	}
	return lines
}

func follow(t *testing.T, page, title string) {
	for _, command := range commands(t, page, title) {
		// pods.sh has built the same Dockerfile, and has loaded the image under the same name. It also provides the plugin.
		if strings.HasPrefix(command, "docker build ") || strings.HasPrefix(command, "kind load ") || strings.HasPrefix(command, "cargo install ") {
			continue
		}
		// A later step compares the dashboard with /metrics, which names fleets only if the chart's monitoring is enabled.
		if strings.HasPrefix(command, "helm install opamp-operator ") {
			command += " --set prometheus.dashboard.enabled=true"
		}
		t.Logf("$ %s\n%s", command, run(t, command))
	}
}

func quickStart(t *testing.T) {
	follow(t, "README.md", "Quick start")
	waitFor(t, operatorLog, `outcome="granted" method="ServiceAccount"`)
	waitFor(t, collector+`'{..conditions[?(@.type=="ConfigApplied")].status}'`, "^True$")
	waitFor(t, collectorLog, "data points")
	waitFor(t, "kubectl opamp status", `telemetry +edge +\w+ +\S+ +1 +1 `)
	follow(t, "docs/quickstart.md", "Look at the result")
}

// The API server warns about existing pods that violate the level, and refuses later ones.
func enforcePodSecurity(t *testing.T) {
	run(t, "kubectl label --warnings-as-errors namespaces opamp-system telemetry pod-security.kubernetes.io/enforce=restricted")
}

func helmTest(t *testing.T) {
	follow(t, "docs/install.md", "Check the installation")
	probe := "kubectl -n opamp-system exec deployment/opamp-operator -- /opamp-operator probe https://127.0.0.1:"
	run(t, probe+"4320/v1/opamp")
	fails(t, probe+"4320/elsewhere", "answers 404")
	fails(t, probe+"4321/v1/opamp", "no answer")
	fails(t, probe+"4320/v1/opamp --ca-file /var/run/secrets/kubernetes.io/serviceaccount/ca.crt", "UnknownIssuer")
}

func livePage(t *testing.T) {
	// The trap ends the plugin, which ends kubectl.
	run(t, `coproc { exec kubectl opamp ui --no-browser; }; trap "kill $!" EXIT; read -t 60 -r url <&"$COPROC"
		grep -q telemetry/edge <(curl -sN --noproxy '*' --max-time 30 "${url%/\?*}/events")`)
	pods := replicas(t)
	address := run(t, "kubectl -n opamp-system get pod "+pods[1]+" -o jsonpath='{.status.podIP}'")
	probe := "kubectl -n opamp-system exec " + pods[0] + " -- /opamp-operator probe http://" + address
	fails(t, probe+":8080/", "answers 40")
	fails(t, probe+":4322/", "no answer")
}

// The probe has the image and the network of a replica, but presents no certificate.
func replicaPort(t *testing.T) {
	pods := replicas(t)
	address := run(t, "kubectl -n opamp-system get pod "+pods[1]+" -o jsonpath='{.status.podIP}'") + ":4323"
	waitFor(t, "kubectl -n opamp-system get leases -o jsonpath='{..opamp\\.dev/replica-address}'", address)
	probe := "kubectl -n opamp-system exec " + pods[0] + " -- /opamp-operator probe "
	fails(t, probe+"http://"+address+"/v1/facts", "no answer")
	fails(t, probe+"https://"+address+"/v1/facts", "no answer")
}

func wrongAudience(t *testing.T) {
	run(t, "kubectl create -f "+testdata+"wrong-audience.yaml")
	waitFor(t, operatorLog, `outcome="refused".*reason="WrongAudience"`)
	run(t, "kubectl delete -f "+testdata+"wrong-audience.yaml")
	prints(t, "kubectl get agents -A -o name | wc -l", "1")
}

func otherNamespaces(t *testing.T) {
	run(t, "kubectl create -f "+testdata+"fleets.yaml")
	run(t, "kubectl -n telemetry wait fleet/load --for=condition=Ready")
	prints(t, "kubectl -n default get fleet elsewhere -o jsonpath='{.status.conditions}'", "")
	secretsAreLimited(t)
}

func secretsAreLimited(t *testing.T) {
	list := "kubectl get secrets --as=system:serviceaccount:opamp-system:opamp-operator -n "
	run(t, list+"telemetry")
	fails(t, list+"default", "Forbidden")
}

// replicas returns the names of the operator's pods that are not terminating.
func replicas(t *testing.T) []string {
	return strings.Fields(run(t, "kubectl -n opamp-system get pods -l app.kubernetes.io/name=opamp-operator -o go-template="+
		"'{{range .items}}{{if not .metadata.deletionTimestamp}}{{.metadata.name}} {{end}}{{end}}'"))
}

// The condition Connected proves nothing here, because it stays True while no operator runs.
func collectorIsServed(t *testing.T) {
	waitFor(t, collector+"'{..connection.replica} {..connection.identity}'",
		"^("+strings.Join(replicas(t), "|")+") certificate:telemetry/edge/")
}

func startOfficialSupervisor(t *testing.T) {
	run(t, "kubectl create -f "+testdata+"official.yaml")
	run(t, "kubectl opamp enroll official -n telemetry -o daemonset --supervisor official | kubectl create -f -")
}

// stopContainer sends SIGTERM to the supervisor of an agent. Only the image of the official supervisor has `kill`.
func stopContainer(t *testing.T, agent string) (pod string) {
	pod = run(t, agent+"'{..connection.pod.name}'")
	image := run(t, "kubectl -n telemetry get daemonset official-collector -o jsonpath='{..initContainers[0].image}'")
	run(t, "kubectl -n telemetry debug "+pod+" --target=collector --profile=restricted --image="+image+" -- kill 1")
	return pod
}

// waitForNewStart waits until the collector is healthy, and has another start time than this one.
func waitForNewStart(t *testing.T, previous string) {
	waitFor(t, collector+`'{..conditions[?(@.type=="Healthy")].status} {..health.startedAt}' | grep -vF `+previous, `^True \S+$`)
}

func restartContainer(t *testing.T) {
	identity := collector + "'{.items[*].metadata.name} {..certificate.serial}'"
	before, started := run(t, identity), run(t, collector+"'{..health.startedAt}'")
	pod := stopContainer(t, collector)
	waitFor(t, "kubectl -n telemetry get pod "+pod+" -o jsonpath='{.status.containerStatuses[0].lastState.terminated.exitCode}'", "^0$")
	waitForNewStart(t, started)
	collectorIsServed(t)
	prints(t, identity, before)
	// The operator logs this reason if a pod returns with its token.
	prints(t, operatorLog+` | grep -c 'reason="SamePod"' || true`, "0")
}

func restartCollector(t *testing.T) {
	started := run(t, collector+"'{..health.startedAt}'")
	run(t, "kubectl opamp restart -n telemetry "+run(t, collector+"'{.items[0].metadata.name}'"))
	waitForNewStart(t, started)
}

// The official supervisor keeps its instance UID in a volume, but its certificate only in memory.
func restartOfficialSupervisor(t *testing.T) {
	const state = official + `'{..conditions[?(@.type=="ConfigApplied")].status} {..connection.identity}'`
	const name = official + "'{.items[*].metadata.name}'"
	waitFor(t, state, "^True certificate:telemetry/official/")
	waitFor(t, official+"'{..capabilities}'", "AcceptsRestartCommand")
	before := run(t, name)
	stopContainer(t, official)
	waitFor(t, operatorLog, `reason="SamePod"`)
	waitFor(t, operatorLog+" --timestamps | sort", `(?s)reason="SamePod".*outcome="granted" method="ClientCertificate"`)
	waitFor(t, state, "^True certificate:telemetry/official/")
	prints(t, name, before)
	run(t, "kubectl -n telemetry delete daemonset official-collector --cascade=foreground")
	run(t, "kubectl delete -f "+testdata+"official.yaml")
}

func deletePod(t *testing.T) {
	const counts = "kubectl -n telemetry get fleet edge -o jsonpath='{.status.agents.matched} {.status.agents.upToDate}'"
	waitFor(t, counts, "^1 1$")
	run(t, "kubectl -n telemetry delete daemonset collector --cascade=foreground")
	waitFor(t, collector+`'{..conditions[?(@.type=="Connected")].status}'`, "^False$")
	waitFor(t, counts, "^1 0$")
	// An earlier time of the disconnect saves two minutes. The fleet's retention of one hour has not passed.
	earlier := time.Now().Add(-2 * time.Minute).UTC().Format(time.RFC3339)
	waitFor(t, "kubectl -n telemetry get agents -l opamp.dev/fleet=edge -o yaml"+
		` | sed 's/lastTransitionTime: .*/lastTransitionTime: "`+earlier+`"/' | kubectl replace --subresource=status -f -`, "replaced")
	waitFor(t, collector+"'{.items[*].metadata.name}'", "^$")
}

func changeBreakUndo(t *testing.T) {
	const page = "docs/tasks/change-break-undo.md"
	follow(t, page, "Change it")
	waitFor(t, collectorLog, "system.memory.usage")
	follow(t, page, "Break it")
	follow(t, page, "Undo it")
}

// A user's chart takes over the RemoteConfig of the quick start.
func helmRefusesBrokenEdits(t *testing.T) {
	t.Setenv("FOLDER", t.TempDir())
	run(t, "mkdir $FOLDER/templates; echo '{apiVersion: v2, name: base, version: 1.0.0}' > $FOLDER/Chart.yaml")
	edit := func(line string) string {
		return "sed '/^---/Q; s/verbosity: basic/" + line + "/' config/quickstart.yaml > $FOLDER/templates/base.yaml\n" +
			"helm upgrade --install base $FOLDER -n telemetry --take-ownership --force-conflicts --wait"
	}
	reason := `kubectl -n telemetry get remoteconfig base -o jsonpath='{..conditions[?(@.type=="Stalled")].reason}'`
	run(t, edit("verbosity: basic"))
	fails(t, edit("verbosity: [")+" --timeout 5s", "not ready")
	waitFor(t, reason, "InvalidYaml")
	fails(t, edit("unknown_key: basic")+" --timeout 10s", "not ready")
	waitFor(t, reason, "AgentsFailed")
	run(t, edit("verbosity: basic")+" --timeout 1m")
}

func upgrade(t *testing.T) {
	const log = "kubectl -n telemetry logs agents"
	run(t, "kubectl create -f "+testdata+"agents.yaml")
	waitFor(t, "kubectl -n telemetry get fleet load -o jsonpath='{.status.agents.connected}'", "^300$")
	previous := strings.Join(replicas(t), " ")

	run(t, "helm upgrade opamp-operator "+chart+" -n opamp-system --set watchAllNamespaces=true,customMessages.enabled=true --wait")
	waitFor(t, "kubectl -n opamp-system get pods --ignore-not-found "+previous, "^$")
	waitFor(t, "kubectl -n telemetry get agents -l opamp.dev/fleet=load -o custom-columns=:.status.connection.replica"+
		" | grep -cE '"+strings.Join(replicas(t), "|")+"'", "^300$")

	t.Log("connections per second:\n", run(t, log+` | grep '"connected"' | grep -o 'T..:..:..' | sort | uniq -c`))
	connections := make([]int, agentCount)
	for line := range strings.Lines(run(t, log)) {
		switch entry := parse[map[string]any](t, line); entry["event"] {
		case "connected":
			connections[int(entry["agent"].(float64))]++
		case "connect-failed", "error-response":
			t.Fatal(line)
		}
	}
	for agent, count := range connections {
		if count != 2 {
			t.Fatalf("agent %d connected %d times, expected once before and once after the upgrade", agent, count)
		}
	}
	collectorIsServed(t)
	run(t, "kubectl -n default wait fleet/elsewhere --for=condition=Ready")
}

// The test runs outside of the cluster, so curl connects through a forwarded port. It still verifies the Service's name.
const forwardCurl = `exec 3< <(exec kubectl -n opamp-system port-forward --address 127.0.0.1 $TARGET :4321)
trap "kill $! || true" EXIT
read -t 30 -u 3 _ _ address _
curl() { command curl -sS --max-time 30 --noproxy '*' --connect-to "::$address" "$@"; }
`

// Only one replica has the agent, so the other must forward the message.
func sendCustomMessage(t *testing.T) {
	_, section, _ := strings.Cut(read(t, "docs/tasks/talk-to-an-agent.md"), "\n## Send a message\n")
	blocks := captures("(?s)```sh\n(.*?)```", section)
	uid := run(t, "kubectl -n telemetry get agents -l opamp.dev/fleet=load -o jsonpath='{.items[0].metadata.name}'")
	authorize, post := blocks[0], blocks[1]+strings.ReplaceAll(blocks[2], "<uid>", uid)
	run(t, authorize)
	t.Setenv("FOLDER", t.TempDir())
	for _, target := range append(replicas(t), "service/opamp-operator-messages") {
		t.Setenv("TARGET", target)
		// The certificate gets the new name only after a new replica has become the leader.
		waitFor(t, forwardCurl+"cd $FOLDER\n"+post, `"reason":"Accepted"`)
	}
	run(t, "kubectl delete --wait=false -f "+testdata+"agents.yaml")
}

func rollback(t *testing.T) {
	follow(t, "docs/upgrade.md", "Roll back")
	collectorIsServed(t)
	secretsAreLimited(t)
}

func reinstall(t *testing.T) {
	follow(t, "docs/install.md", "Uninstall")
	waitFor(t, "kubectl -n opamp-system get pods -o name", "^$")
	run(t, "kubectl get -f config/quickstart.yaml")
	run(t, commands(t, "docs/install.md", "Install with Helm")[0])
	collectorIsServed(t)
	follow(t, "docs/tasks/change-break-undo.md", "Change it")
}

func pluginReadsTheTable(t *testing.T) {
	previous := strings.Join(replicas(t), " ")
	run(t, "helm upgrade opamp-operator "+chart+" -n opamp-system --set config.max-agents=1 --wait")
	// These replicas would still create an object for each agent.
	waitFor(t, "kubectl -n opamp-system get pods --ignore-not-found "+previous, "^$")
	run(t, "kubectl delete --raw /apis/opamp.dev/v1alpha1/namespaces/telemetry/agents > /dev/null")
	waitFor(t, "kubectl create -f "+testdata+"agents.yaml", "created")
	const counts = "kubectl -n telemetry get fleet load -o jsonpath='{.status.agents.connected} {.status.agents.withoutObject}'"
	waitFor(t, counts, "^300 [1-9]")
	// The uninstalled replicas have lost their rights before they could delete their Leases. The answer must not wait for them.
	run(t, "timeout 30 kubectl opamp explain agent host-299")
	waitFor(t, "kubectl opamp explain agent host-299", `(?s)Object:? +none.*Fleet:? +load.*Connected +True`)
	waitFor(t, "kubectl opamp plan -f "+testdata+"load-change.yaml", "300 agents get a new configuration")
	fails(t, "kubectl opamp explain agent host-299 --operator-namespace default", "only the leader knows")
	run(t, "kubectl delete --wait=false -f "+testdata+"agents.yaml")
}
