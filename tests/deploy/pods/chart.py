"""The part `chart`."""

import chart_objects
import chart_pods
from containers import Network
from kubernetes import start_api_server
from support import run_cases

network = Network()
start_api_server()
run_cases([*chart_objects.CASES, *chart_pods.Cases(network).all()])
