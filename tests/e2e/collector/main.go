// Command collector is an OpenTelemetry Collector with the components that config/samples and the tests use. It calls
// itself otelcol-contrib, as the distribution does that most people run, but builds in minutes.
//
// go.mod also names the OpAMP supervisor that runs it, as a tool. `go mod tidy` needs -e: a module that only the tests of
// the supervisor use is not published.
package main

import (
	"errors"
	"log"

	"github.com/open-telemetry/opentelemetry-collector-contrib/connector/spanmetricsconnector"
	"github.com/open-telemetry/opentelemetry-collector-contrib/extension/opampextension"
	"github.com/open-telemetry/opentelemetry-collector-contrib/processor/filterprocessor"
	"github.com/open-telemetry/opentelemetry-collector-contrib/processor/tailsamplingprocessor"
	"github.com/open-telemetry/opentelemetry-collector-contrib/receiver/hostmetricsreceiver"
	"go.opentelemetry.io/collector/component"
	"go.opentelemetry.io/collector/confmap"
	"go.opentelemetry.io/collector/confmap/provider/envprovider"
	"go.opentelemetry.io/collector/confmap/provider/fileprovider"
	"go.opentelemetry.io/collector/confmap/provider/yamlprovider"
	"go.opentelemetry.io/collector/connector"
	"go.opentelemetry.io/collector/connector/forwardconnector"
	"go.opentelemetry.io/collector/exporter"
	"go.opentelemetry.io/collector/exporter/debugexporter"
	"go.opentelemetry.io/collector/exporter/nopexporter"
	"go.opentelemetry.io/collector/exporter/otlphttpexporter"
	"go.opentelemetry.io/collector/extension"
	"go.opentelemetry.io/collector/otelcol"
	"go.opentelemetry.io/collector/processor"
	"go.opentelemetry.io/collector/processor/batchprocessor"
	"go.opentelemetry.io/collector/processor/memorylimiterprocessor"
	"go.opentelemetry.io/collector/receiver"
	"go.opentelemetry.io/collector/receiver/nopreceiver"
	"go.opentelemetry.io/collector/receiver/otlpreceiver"
	"go.opentelemetry.io/collector/service/telemetry/otelconftelemetry"
)

// clients.sh sets these with the linker, so that other builds of the collector need no compilation.
var (
	version = "0.149.0"
	// "bare" has no opampextension. "crashing" has none either, and panics when it runs.
	variant = ""
)

func main() {
	settings := otelcol.CollectorSettings{
		BuildInfo: component.BuildInfo{Command: "otelcol-contrib", Description: "collector for tests", Version: version},
		Factories: factories,
		ConfigProviderSettings: otelcol.ConfigProviderSettings{ResolverSettings: confmap.ResolverSettings{
			ProviderFactories: []confmap.ProviderFactory{
				envprovider.NewFactory(), fileprovider.NewFactory(), yamlprovider.NewFactory(),
			},
			DefaultScheme: "env",
		}},
	}
	command := otelcol.NewCommand(settings)
	if variant == "crashing" {
		// --version, components and validate do not get here.
		command.RunE = panicking(command.RunE)
	}
	if err := command.Execute(); err != nil {
		log.Fatalf("collector server run finished with error: %v", err) // the words of the distributions
	}
}

// panicking returns a replacement for a function of cobra. The type parameter keeps cobra an indirect dependency.
func panicking[Command any](func(Command, []string) error) func(Command, []string) error {
	return func(Command, []string) error { panic("this build of the collector is broken") }
}

func factories() (otelcol.Factories, error) {
	extensions, e1 := otelcol.MakeFactoryMap[extension.Factory](opampextension.NewFactory())
	if variant != "" {
		clear(extensions)
	}
	// The supervisor starts the collector with nop components until it has a configuration.
	receivers, e2 := otelcol.MakeFactoryMap[receiver.Factory](
		otlpreceiver.NewFactory(), hostmetricsreceiver.NewFactory(), nopreceiver.NewFactory(),
	)
	processors, e3 := otelcol.MakeFactoryMap[processor.Factory](
		batchprocessor.NewFactory(), memorylimiterprocessor.NewFactory(), filterprocessor.NewFactory(), tailsamplingprocessor.NewFactory(),
	)
	exporters, e4 := otelcol.MakeFactoryMap[exporter.Factory](
		debugexporter.NewFactory(), otlphttpexporter.NewFactory(), nopexporter.NewFactory(),
	)
	connectors, e5 := otelcol.MakeFactoryMap[connector.Factory](forwardconnector.NewFactory(), spanmetricsconnector.NewFactory())
	return otelcol.Factories{
		Extensions: extensions, Receivers: receivers, Processors: processors, Exporters: exporters, Connectors: connectors,
		ExtensionModules: modules(extensions), ReceiverModules: modules(receivers),
		ProcessorModules: modules(processors), ExporterModules: modules(exporters), ConnectorModules: modules(connectors),
		Telemetry: otelconftelemetry.NewFactory(),
	}, errors.Join(e1, e2, e3, e4, e5)
}

// modules lists the components that the collector reports as available. It omits their previous names.
func modules[F component.Factory](factories map[component.Type]F) map[component.Type]string {
	listed := map[component.Type]string{}
	for _, factory := range factories {
		listed[factory.Type()] = "v" + version
	}
	return listed
}
