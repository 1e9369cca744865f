import { strictEqual } from "node:assert"
import { closedLoop } from "../support/load.ts"

export interface Settings {
  readonly url: string
  readonly callers: number
}

/** Each step returns 1, and the workflow returns their sum. */
export const STEPS = ["first", "second", "third"]

export const executeRepeatedly = (callers: number, execute: () => Promise<number>) =>
  closedLoop(callers, async () => strictEqual(await execute(), STEPS.length))
