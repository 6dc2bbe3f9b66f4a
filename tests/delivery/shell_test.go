// Package delivery tests what users install: the chart, the files for monitoring and GitOps, and the image in real pods.
// The tests run the commands that users run, in the root of the repository.
package delivery

import (
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"sigs.k8s.io/yaml"
)

const (
	chart    = "charts/opamp-operator"
	testdata = "tests/delivery/testdata/"
)

func TestMain(m *testing.M) {
	if err := os.Chdir("../.."); err != nil {
		log.Fatal(err)
	}
	m.Run()
}

// try runs a shell command and returns its standard output. The error contains all its output.
func try(command string) (string, error) {
	var stderr strings.Builder
	process := exec.Command("bash", "-eo", "pipefail", "-c", command)
	process.Stderr = &stderr
	stdout, err := process.Output()
	if err != nil {
		err = fmt.Errorf("%w\n%s%s", err, stdout, &stderr)
	}
	return strings.TrimSpace(string(stdout)), err
}

func run(t *testing.T, command string) string {
	t.Helper()
	output, err := try(command)
	if err != nil {
		t.Fatalf("%s: %v", command, err)
	}
	return output
}

func prints(t *testing.T, command, expected string) {
	t.Helper()
	if output := run(t, command); output != expected {
		t.Fatalf("%s: printed %q, expected %q", command, output, expected)
	}
}

func fails(t *testing.T, command, message string) {
	t.Helper()
	if _, err := try(command); err == nil || !strings.Contains(err.Error(), message) {
		t.Fatalf("%s: expected an error with %q, got: %v", command, message, err)
	}
}

// waitFor repeats a command until its output matches a regular expression.
func waitFor(t *testing.T, command, pattern string) {
	t.Helper()
	deadline := time.Now().Add(2 * time.Minute)
	for range time.Tick(500 * time.Millisecond) {
		output, err := try(command)
		if err == nil && regexp.MustCompile(pattern).MatchString(output) {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("%s: never matched %q; last error: %v; last output:\n%s", command, pattern, err, output)
		}
	}
}

func read(t *testing.T, file string) string {
	t.Helper()
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// save writes a temporary file and returns its path.
func save(t *testing.T, text string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "file.yaml")
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

func parse[T any](t *testing.T, text string) (value T) {
	t.Helper()
	if err := yaml.Unmarshal([]byte(text), &value); err != nil {
		t.Fatal(err)
	}
	return value
}

// captures returns the first group of each match.
func captures(pattern, text string) (found []string) {
	for _, match := range regexp.MustCompile(pattern).FindAllStringSubmatch(text, -1) {
		found = append(found, match[1])
	}
	return found
}
