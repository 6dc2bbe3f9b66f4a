tests:
- inputPath: testdata/new.yaml
  healthStatus: {status: Progressing, message: "Waiting for the operator. Does it manage this namespace?"}
- inputPath: testdata/edited.yaml
  healthStatus: {status: Progressing, message: "Waiting for the operator. Does it manage this namespace?"}
- inputPath: testdata/progressing.yaml
  healthStatus: {status: Progressing, message: "reading inputs"}
- inputPath: testdata/rolling_out.yaml
  healthStatus: {status: Progressing, message: "step 2 of 4"}
- inputPath: testdata/waiting_for_agents.yaml
  healthStatus: {status: Progressing, message: "no agent is connected"}
- inputPath: testdata/agents_unknown.yaml
  healthStatus: {status: Progressing, message: "there is no news of 3 agents"}
- inputPath: testdata/paused.yaml
  healthStatus: {status: Suspended, message: "the rollout is paused"}
- inputPath: testdata/frozen.yaml
  healthStatus: {status: Suspended, message: "new rollouts are frozen"}
- inputPath: testdata/awaiting_continue.yaml
  healthStatus: {status: Suspended, message: "step 2 waits for a user"}
- inputPath: testdata/rolled_back.yaml
  healthStatus: {status: Degraded, message: "all agents return to 3f9a1c2b07"}
- inputPath: testdata/agents_failed.yaml
  healthStatus: {status: Degraded, message: "3 of 20 agents failed"}
- inputPath: testdata/revision_not_found.yaml
  healthStatus: {status: Degraded, message: "revision 77aa0e1944 does not exist"}
- inputPath: testdata/invalid_yaml.yaml
  healthStatus: {status: Degraded, message: "collector.yaml is not valid YAML"}
- inputPath: testdata/completed.yaml
  healthStatus: {status: Healthy, message: "20 agents are up to date"}
