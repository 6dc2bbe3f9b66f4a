module delivery

go 1.26.0

require (
	github.com/yuin/gopher-lua v1.1.2 // the interpreter of Argo CD
	sigs.k8s.io/yaml v1.6.0
)

require go.yaml.in/yaml/v2 v2.4.2 // indirect
