"""The nodes, clients and checks that comparisons, soaks, upgrades and power cuts share."""
