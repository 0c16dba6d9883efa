# A cluster for the devices of fleet_device.py. See docs/tutorial/fleet.md.
apiVersion: dwcp.dev/v1alpha1
kind: DWCPCluster
metadata:
  name: fleet
spec:
  replicas: 4
  public:
    address: fleet.example:30000  # a host that the devices can reach, and the first of 20 ports
    service:
      type: NodePort  # the default is LoadBalancer
  clients:
    - name: default
      read: [""]
      write: [""]
      admin: true
    - name: devices  # enrolls the devices, which get these rights
      read: [documents/wanted]
      write: ["documents/reported/{device}"]
