import { strictEqual } from "node:assert"
import { closedLoop, type Participant } from "../support/load.ts"

export interface Settings {
  readonly url: string
  readonly callers: number
}

/** Each step returns 1, and the workflow returns their sum. */
export const STEPS = ["first", "second", "third"]

export const executeRepeatedly = (callers: number, execute: () => Promise<number>) =>
  closedLoop(callers, async () => strictEqual(await execute(), STEPS.length))

/** The number of workflows of a backlog that a worker runs at a time. */
export const CONCURRENCY = 64

/** An engine whose worker runs only during `work`. */
export interface Queue extends Pick<Participant, "countStored"> {
  readonly add: () => Promise<unknown>
  /** Runs a worker until `isDrained` resolves. The worker then stores its last results, and stops. */
  readonly work: (isDrained: Promise<unknown>) => Promise<unknown>
}

/** The workflow's function calls `onEnd` after its last step. */
export type OpenQueue = (url: string, onEnd: () => void) => Promise<Queue>
