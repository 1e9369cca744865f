/** What `main.ts` tells a run of Vitest, and what the run reports. */
import { readFileSync } from "node:fs"

export interface TestName {
  readonly project: string
  readonly file: string
  readonly title: string
}

export interface TestRecord extends TestName {
  readonly hasPassed: boolean
  readonly millis: number
  /** The ids of the mutants that the test covers, joined by spaces. */
  readonly covered: string
}

export interface Plan {
  /** The text to load in place of a module, by the module's URL. */
  readonly sources: Record<string, string>
  /** The tests to run, in order. Without them, Vitest's arguments decide. */
  readonly tests?: ReadonlyArray<TestName> | undefined
  /** The file that gets a line with a `TestRecord` for each test. */
  readonly records: string
}

export const plan: Plan = JSON.parse(readFileSync(process.env.EFFECT_DGEN_MUTATION_PLAN!, "utf8"))
