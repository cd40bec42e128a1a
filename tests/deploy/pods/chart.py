"""The part `chart`."""

import chart_access
import chart_disasters
import chart_objects
import chart_pods
import chart_tenants
import chart_upgrades
from kubernetes import CONTROL_PLANE
from support import run_cases

CONTROL_PLANE.start()
TOPICS = (chart_objects, chart_pods, chart_upgrades, chart_access, chart_tenants, chart_disasters)
run_cases([case for topic in TOPICS for case in topic.CASES])
