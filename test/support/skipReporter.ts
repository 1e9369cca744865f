/** Prints at the end of a run how many tests were skipped, for each reason. */
import type { Reporter, TestCase } from "vitest/node"
import { whyNoBrowser } from "../../scripts/chromium.mjs"
import { whySkipped } from "../../scripts/foundationDb.mjs"
import { whyNoSpin } from "../system/models/spin.ts"

export const skipReporter: Reporter = {
  onTestRunEnd: (modules) => {
    const missingPrograms = [whySkipped(), whyNoBrowser(), whyNoSpin()].filter((why) => why !== undefined)
    const reasonOf = (test: TestCase): string | undefined => {
      const result = test.result()
      if (result.state === "skipped" && result.note !== undefined) return result.note
      const missing = missingPrograms.find((why) => test.name.endsWith(why))
      if (missing !== undefined) return missing
      const isSlow = test.tags.includes("slow") || test.tags.includes("nightly")
      const isOfLaterTier = isSlow && !test.project.getProvidedContext().fullTier
      return isOfLaterTier ? "They are slow. npm run test:all runs them." : undefined
    }
    const skipped = modules.flatMap((module) => [...module.children.allTests("skipped")])
    for (const [reason, tests] of Map.groupBy(skipped, reasonOf)) {
      if (reason !== undefined) process.stdout.write(`${tests.length} skipped: ${reason}\n`)
    }
  }
}
