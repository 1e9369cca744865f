/** What the engines in `bench/workflows/main.ts` have in common. Each step returns 1, and the workflow returns their sum. */
import { type Participant, sendWith } from "../support/load.ts"

export const STEPS = ["first", "second", "third"]

/** Counts the executions that return the right sum, in the way in which a deployment checks a counter. */
export const workflowParticipant = (execute: () => Promise<number>): Participant => {
  let count = 0
  return {
    prepare: async () => void (count = 0),
    send: (load) => sendWith(load, async () => await execute() === STEPS.length ? ++count : 0),
    read: async () => [count]
  }
}
