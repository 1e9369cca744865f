import { type Backend, Tuple } from "effect-dgen"
import * as Counters from "../../src/internal/base/encoding/counters.ts"

const FINISHED_COUNTER = Buffer.from(Tuple.pack(["running", "finished"]))

/** Returns the number of running jobs that a commit finishes. */
export const countFinished = ({ mutations }: Backend.CommitRequest): number =>
  mutations.reduce(
    (sum, write) =>
      write.op === "add" && Buffer.from(write.key).includes(FINISHED_COUNTER)
        ? sum + Counters.decode(write.operand)
        : sum,
    0
  )
