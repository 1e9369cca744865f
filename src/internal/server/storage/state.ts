/**
 * The state of a server in the store, and the head that stands before it: read and written within a transaction,
 * without anything of a server that runs.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as StateCodec from "../../../StateCodec.ts"
import type { Transaction } from "../../../Transaction.ts"
import { formatThrownMessage } from "../../diagnostics/formatError.ts"
import { isInstanceOf } from "../../diagnostics/formatValue.ts"
import { codecOf } from "../../encoding/codec.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import type { Definition } from "../definition/model.ts"
import * as Header from "./header.ts"
import { type Addressed, identityOf, type ServerKeys } from "./layout.ts"

/** Says whose state it is that does not fit. */
export const named = <A, E, R>(who: Addressed, effect: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  Effect.mapError(
    effect,
    (error) =>
      isInstanceOf(error, StateCodec.StateError)
        ? new StateCodec.StateError({
          operation: error.operation,
          field: error.field,
          problem: error.problem,
          ...identityOf(who)
        }) as E & StateCodec.StateError
        : error
  )

/** The head of its bytes. */
export const headOf = (bytes: Uint8Array): Effect.Effect<Header.Head, StateCodec.StateError> =>
  Effect.fromResult(
    Result.mapError(
      Header.decode(bytes),
      (problem) => new StateCodec.StateError({ operation: "decode", field: "", problem })
    )
  )

/** A state that an earlier version of its schema wrote, and nobody has written since. */
export class Outdated {
  readonly version: number
  constructor(version: number) {
    this.version = version
  }
}

/** A state as it was read, and what a write has to know of it. */
export interface Read {
  readonly state: unknown
  readonly stored: StateCodec.Stored<unknown> | Outdated
}

const unreadable = (problem: string) => new StateCodec.StateError({ operation: "decode", field: "", problem })

/**
 * The state of a server that has a head: one of an earlier version is taken through the steps to the newest one. One of a
 * version that this program does not know is refused before any of it is read.
 */
export const readState = (
  definition: Pick<Definition, "state" | "previousVersions">,
  keys: ServerKeys,
  { stateVersion }: Header.Head
): Effect.Effect<Read, StateCodec.StateError, Transaction> => {
  const { previousVersions, state } = definition
  if (stateVersion > previousVersions.length + 1) {
    return Effect.fail(
      unreadable(
        `it has version ${stateVersion}, and this program knows versions up to ${
          previousVersions.length + 1
        }: deploy the newer ` +
          "program here too"
      )
    )
  }
  const schema = previousVersions[stateVersion - 1]?.schema ?? state
  return Effect.flatMap(StateCodec.make(schema).read(keys.state), (stored) => {
    if (stored === undefined) return Effect.fail(unreadable("it is missing"))
    if (stateVersion > previousVersions.length) return Effect.succeed({ state: stored.value, stored })
    return Effect.fromResult(
      Result.map(upgraded(definition, stored.value, stateVersion), (value): Read => ({
        state: value,
        stored: new Outdated(stateVersion)
      }))
    )
  })
}

/** A state of a version after all steps: each result has the fields of its schema, and fits it. */
export const upgraded = (
  { previousVersions, state }: Pick<Definition, "state" | "previousVersions">,
  value: unknown,
  version: number
): Result.Result<unknown, StateCodec.StateError> => {
  let current = value
  for (let from = version; from <= previousVersions.length; from++) {
    const codec = codecOf(previousVersions[from]?.schema ?? state)
    const named = (problem: string) => unreadable(`the step from ${from} to ${from + 1} failed: ${problem}`)
    const stepped = Result.try({
      try: () => previousVersions[from - 1]!.step(current),
      catch: (thrown) => named(formatThrownMessage(thrown))
    })
    const fitted = Result.flatMap(stepped, (made) =>
      Result.mapError(
        Result.flatMap(codec.encode(made), (data) => codec.decode(data)),
        ({ field, problem }) => named(`its result does not fit${field === "" ? "" : ` at "${field}"`}: ${problem}`)
      ))
    if (Result.isFailure(fitted)) return fitted
    current = fitted.success
  }
  return Result.succeed(current)
}

/** Writes a head. */
export const writeHead = (transaction: Attempt, keys: ServerKeys, head: Header.Head): void => {
  transaction.set(keys.head, Header.encode(head))
}

/** Adds a server to the list of its definition, in the commit that writes its first state. */
export const addToList = (transaction: Attempt, keys: ServerKeys): void => {
  transaction.set(keys.ref.listed, new Uint8Array(0))
}
