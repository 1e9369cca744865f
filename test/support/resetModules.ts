/**
 * Runs before each test file that shares its worker with other files. Importing Effect is most of the cost of a small file,
 * so installed packages stay loaded, while the library and the tests' support modules are evaluated again.
 */
import { Context, Metric } from "effect"
import { afterAll, vi } from "vitest"

vi.resetModules()
Context.get(Context.empty(), Metric.MetricRegistry).clear()

afterAll(() => {
  vi.restoreAllMocks()
  vi.unstubAllEnvs()
  vi.unstubAllGlobals()
  vi.useRealTimers()
})
