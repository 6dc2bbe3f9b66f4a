# One of the five machines. demo.sh sets the variables.
server:
  endpoint: ws://${env:SERVER}/v1/opamp
capabilities:
  accepts_remote_config: true
agent:
  executable: ${env:COLLECTOR}
  description:
    identifying_attributes: {service.name: vm-collector}
    non_identifying_attributes: {host.name: "${env:HOST}"}
storage:
  directory: ${env:STORAGE}
