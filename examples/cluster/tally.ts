/** A server that checks that each publisher's sequence numbers arrive in order and exactly once. */
import { Effect, Schema } from "effect"
import { DgenServer, FoundationDbBackend, SqliteBackend } from "effect-dgen"

export class Tally extends DgenServer.Service<Tally>()("Tally", {
  state: Schema.Struct({
    /** Last sequence number received from each publisher. */
    last: Schema.Record(Schema.String, Schema.Int),
    /** Descriptions of messages that were duplicated or out of order. */
    faults: Schema.Array(Schema.String)
  }),
  messages: {
    Count: DgenServer.cast({ payload: { publisher: Schema.String, number: Schema.Int } })
  }
}) {}

export const behaviour = Tally.behaviour({
  init: Effect.succeed({ last: {}, faults: [] }),
  handlers: {
    Count: ({ number, publisher }, state) => {
      const previous = Object.hasOwn(state.last, publisher) ? state.last[publisher]! : 0
      const faults = number === previous + 1
        ? state.faults
        : [...state.faults, `${publisher}: ${number} came after ${previous}`]
      return DgenServer.noReply({ ...state, last: { ...state.last, [publisher]: number }, faults })
    }
  }
})

export const path = ["demo", "cluster"]

/** Returns the backend for a command-line argument: `sqlite:FILE` or `foundationdb:CLUSTERFILE`. */
export const backendLayer = (name: string) => {
  const separator = name.indexOf(":")
  const file = name.slice(separator + 1)
  return name.slice(0, separator) === "sqlite"
    ? SqliteBackend.layer({ filename: file })
    : FoundationDbBackend.layer(file === "" ? {} : { clusterFile: file })
}
