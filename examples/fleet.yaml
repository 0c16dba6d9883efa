# A cluster for the devices of fleet_device.py. See docs/tutorial/fleet.md.
apiVersion: dwcp.dev/v1alpha1
kind: DWCPCluster
metadata:
  name: fleet
spec:
  replicas: 4
  clients:
    - name: default
      read: [""]
      write: [""]
      admin: true
    - name: devices  # all devices share this client's key
      read: [documents/wanted, documents/reported/]
      write: [documents/reported/]
