# These are shortcuts for scripts and tools; `make help` lists them. None is needed to install, run or test gale.
.PHONY: help install demo test test-all release-check check unit rpc raft sim packet e2e faults chaos kernel-e2e e2e-monitoring deb release e2e-package e2e-containers bench bench-control bench-packet bench-peers fuzz docs reference recording proto lock

# Many images set this variable, and every program in a lab would then compile gale's modules at its start.
unexport PYTHONDONTWRITEBYTECODE

help: ## List the targets.
	@sed -n 's/^\([a-z0-9 -]*\):.*## \(.*\)/\1: \2/p' Makefile

install: ## Install gale, its commands, and everything that a fresh Debian 12 or 13 needs.
	scripts/install

demo: ## Show a cluster of network namespaces live, under real traffic.
	scripts/demo

test: ## Run the quick tests of every layer, which takes minutes.
	scripts/test

release-check: ## Run the gate of a release, and continue where the last run stopped.
	scripts/release-check

test-all: ## Run every test.
	scripts/test all

check unit rpc raft packet e2e: ## Run all tests of one layer.
	scripts/test $@

faults: ## Inject faults into real processes under traffic, and compare each figure with its limit.
	rm -f build/faults/*.json
	scripts/release-check --again faults; status=$$?; .venv/bin/python -m e2e.faults.page && exit $$status

chaos: ## Open connections continuously during random faults, in every setup: make chaos SEED=1 RUNS=3
	.venv/bin/python -m e2e.chaos --seed $(or $(SEED),1) --runs $(or $(RUNS),3) --setup all

kernel-e2e: ## Run the packet tests and every mode on Debian's stock kernel, in qemu.
	scripts/kernel-e2e

e2e-monitoring: ## Test the alerts, dashboard and status page on a lab, with Prometheus and a browser.
	scripts/monitoring-e2e

deb: ## Build a Debian package in build/deb.
	scripts/deb

release: ## Build the wheel, the Debian packages and the image in build/release.
	scripts/build

e2e-package: ## Test the packages for Debian 12 and 13, their units, an upgrade, pipx and GETTING-STARTED.md in containers.
	.venv/bin/python -m pytest e2e/containers/test_package.py e2e/containers/test_getting_started.py \
		e2e/containers/test_pipx.py e2e/containers/test_units.py e2e/containers/test_upgrade.py --containers

e2e-containers: ## Run the playbooks and then e2e/hosts on six containers, and the playbooks with WireGuard.
	.venv/bin/python -m pytest e2e/containers/test_fleet.py --containers

sim: ## Simulate the control plane with a seeded network, clock and disk: make sim SEED=1 RUNS=100
	.venv/bin/python -m tests.sim --seed $(or $(SEED),1) --runs $(or $(RUNS),100)

bench-packet: ## Measure nanoseconds per packet for every mode, IP version, protocol and case.
	.venv/bin/python -m bench packet

fuzz: ## Check random frames against the model of the packet path: make fuzz SEED=1 INPUTS=10000000
	.venv/bin/python -m tests.packet.fuzz --seed $(or $(SEED),1) --inputs $(or $(INPUTS),10000000)

bench-peers: ## Compare gale with HAProxy, keepalived, nginx, nftables and bare XDP.
	.venv/bin/python -m bench capacity failover idle

bench-control: ## Measure the cluster's decisions, and the checks of ten thousand nodes.
	.venv/bin/python -m bench control scale

bench: ## Measure every figure of docs/PERFORMANCE.md. With QUICK=1, it is only a trial.
	.venv/bin/python -m bench $(if $(QUICK),--quick)

docs: ## Build the documentation as a site, build/site/index.html.
	scripts/docs

reference: ## Generate the lists in docs/reference/ from the code.
	.venv/bin/python -m docgen

recording: ## Record the real demo as docs/demo.svg. It needs root, and a machine that is otherwise idle.
	.venv/bin/python -m docgen.recording

proto: ## Generate gale/rpc/v1/ from proto/.
	scripts/proto

lock: ## Generate requirements/*.lock from pyproject.toml.
	scripts/lock
