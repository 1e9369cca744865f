/** The gate's configuration, restricted to the plan's tests and with its sources. */
import * as path from "node:path"
import { defineConfig, mergeConfig, type TestProjectInlineConfiguration } from "vitest/config"
import { BaseSequencer, type TestSpecification } from "vitest/node"
import configure from "../../../vitest.config.ts"
import { plan } from "./plan.ts"

process.env.NODE_OPTIONS += ` --import=${new URL("loadSources.ts", import.meta.url)}`

class PlannedOrder extends BaseSequencer {
  override async sort(files: Array<TestSpecification>) {
    const { tests } = plan
    if (tests === undefined) return super.sort(files)
    // A project's files stay together, because they share a worker.
    const rank = ({ moduleId, project }: TestSpecification) =>
      tests.findIndex((test) => test.project === project.name) * tests.length +
      tests.findIndex((test) => moduleId.endsWith(test.file))
    return files.toSorted((a, b) => rank(a) - rank(b))
  }
}

export default defineConfig((environment) => {
  const gate = configure({ ...environment, mode: "gate" })
  const projects = (gate.test!.projects as Array<TestProjectInlineConfiguration>).flatMap(({ test = {} }) => {
    const include = plan.tests?.filter(({ project }) => project === test.name).map(({ file }) => file) ?? test.include!
    // The bundle would hide the changed sources.
    const globalSetup = [test.globalSetup ?? []].flat().filter((file) => !file.endsWith("buildBundle.ts"))
    return include.length === 0 ? [] : [{ extends: true, test: { ...test, include, globalSetup, env: {} } }]
  })
  return mergeConfig(
    { ...gate, test: { ...gate.test, projects } },
    {
      root: path.join(import.meta.dirname, "../../.."),
      test: { setupFiles: ["test/system/mutation/recordTests.ts"], sequence: { sequencer: PlannedOrder } }
    }
  )
})
