package delivery

import (
	"crypto/sha256"
	"fmt"
	"testing"
)

func TestKrewManifestNamesTheArchivesOfTheRelease(t *testing.T) {
	folder := t.TempDir()
	command := "config/krew/manifest.sh v1.2.3 https://example.com/project " + folder
	fails(t, command, "kubectl-opamp-linux-amd64.tar.gz")
	built := captures(`\{platform: ([\w-]+)`, read(t, ".github/workflows/release.yaml"))
	for _, platform := range built {
		run(t, fmt.Sprintf("printf %[1]s > %[2]s/kubectl-opamp-%[1]s.tar.gz", platform, folder))
	}
	manifest := parse[any](t, run(t, command))
	entries := field(manifest, "spec.platforms").([]any)
	if field(manifest, "spec.version") != "v1.2.3" || len(entries) != len(built) {
		t.Fatalf("expected v1.2.3 for %v, got %v", built, manifest)
	}
	for _, entry := range entries {
		platform := fmt.Sprintf("%s-%s", field(entry, "selector.matchLabels.os"), field(entry, "selector.matchLabels.arch"))
		for key, expected := range map[string]string{
			"uri":    "https://example.com/project/releases/download/v1.2.3/kubectl-opamp-" + platform + ".tar.gz",
			"sha256": fmt.Sprintf("%x", sha256.Sum256([]byte(platform))),
			"bin":    "kubectl-opamp",
		} {
			if found := field(entry, key); found != expected {
				t.Errorf("%s: %s is %q, expected %q", platform, key, found, expected)
			}
		}
	}
}
