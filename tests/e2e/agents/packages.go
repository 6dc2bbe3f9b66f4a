package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"maps"
	"slices"

	"github.com/open-telemetry/opamp-go/client/types"
	"github.com/open-telemetry/opamp-go/protobufs"
)

// packageStore keeps the packages of one agent in memory, for the package syncer of opamp-go. The library runs one
// synchronisation at a time.
type packageStore struct {
	hash     []byte
	states   map[string]types.PackageState
	digests  map[string][]byte
	statuses *protobufs.PackageStatuses
}

func newPackageStore() *packageStore {
	return &packageStore{states: map[string]types.PackageState{}, digests: map[string][]byte{}}
}

func (p *packageStore) AllPackagesHash() ([]byte, error) { return p.hash, nil }

func (p *packageStore) SetAllPackagesHash(hash []byte) error {
	p.hash = hash
	return nil
}

func (p *packageStore) Packages() ([]string, error) { return slices.Collect(maps.Keys(p.states)), nil }

func (p *packageStore) PackageState(name string) (types.PackageState, error) {
	return p.states[name], nil
}

// SetPackageState keeps the type, because the library omits it for a new package.
func (p *packageStore) SetPackageState(name string, state types.PackageState) error {
	state.Exists, state.Type = true, p.states[name].Type
	p.states[name] = state
	return nil
}

func (p *packageStore) CreatePackage(name string, kind protobufs.PackageType) error {
	p.states[name] = types.PackageState{Exists: true, Type: kind}
	return nil
}

func (p *packageStore) FileContentHash(name string) ([]byte, error) { return p.digests[name], nil }

// UpdateContent verifies the download and keeps only its digest.
func (p *packageStore) UpdateContent(_ context.Context, name string, data io.Reader, expected, _ []byte) error {
	digest := sha256.New()
	if _, err := io.Copy(digest, data); err != nil {
		return err
	}
	if !bytes.Equal(digest.Sum(nil), expected) {
		return errors.New("the file has another SHA-256")
	}
	p.digests[name] = expected
	return nil
}

func (p *packageStore) DeletePackage(name string) error {
	delete(p.states, name)
	delete(p.digests, name)
	return nil
}

func (p *packageStore) LastReportedStatuses() (*protobufs.PackageStatuses, error) {
	return p.statuses, nil
}

func (p *packageStore) SetLastReportedStatuses(statuses *protobufs.PackageStatuses) error {
	p.statuses = statuses
	return nil
}
