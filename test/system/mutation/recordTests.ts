/** Runs before each test file. Skips the tests that the plan leaves out, and records the others. */
import { appendFileSync } from "node:fs"
import { beforeEach } from "vitest"
import { plan, type TestRecord } from "./plan.ts"

beforeEach(({ onTestFinished, skip, task }) => {
  const name = { project: task.file.projectName!, file: task.file.name, title: task.fullName }
  if (plan.tests?.some(({ project, title }) => project === name.project && title === name.title) === false) skip()
  coveredMutants.clear()
  const startSeconds = process.uptime()
  onTestFinished(() => {
    const record: TestRecord = {
      ...name,
      hasPassed: task.result?.state !== "fail",
      millis: Math.round((process.uptime() - startSeconds) * 1000),
      covered: [...coveredMutants].join(" ")
    }
    appendFileSync(plan.records, `${JSON.stringify(record)}\n`)
  })
})
