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
import { type AddressedServer, serverIdentity, type ServerKeys } from "./layout.ts"

/** Says whose state it is that does not fit. */
export const withServerIdentity = <A, E, R>(server: AddressedServer, effect: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  Effect.mapError(
    effect,
    (error) =>
      isInstanceOf(error, StateCodec.StateError)
        ? new StateCodec.StateError({
          operation: error.operation,
          field: error.field,
          problem: error.problem,
          ...serverIdentity(server)
        }) as E & StateCodec.StateError
        : error
  )

/** The head of its bytes. */
export const decodeHeader = (bytes: Uint8Array): Effect.Effect<Header.ServerHeader, StateCodec.StateError> =>
  Effect.fromResult(
    Result.mapError(
      Header.decode(bytes),
      (problem) => new StateCodec.StateError({ operation: "decode", field: "", problem })
    )
  )

/** A state that an earlier version of its schema wrote, and nobody has written since. */
export class OutdatedState {
  readonly version: number
  constructor(version: number) {
    this.version = version
  }
}

/** A state as it was read, and what a write has to know of it. */
export interface StateReadResult {
  readonly state: unknown
  readonly stored: StateCodec.Stored<unknown> | OutdatedState
}

const decodeError = (problem: string) => new StateCodec.StateError({ operation: "decode", field: "", problem })

/**
 * The state of a server that has a head: one of an earlier version is taken through the steps to the newest one. One of a
 * version that this program does not know is refused before any of it is read.
 */
export const readState = (
  definition: Pick<Definition, "state" | "previousVersions">,
  keys: ServerKeys,
  { stateVersion }: Header.ServerHeader
): Effect.Effect<StateReadResult, StateCodec.StateError, Transaction> => {
  const { previousVersions, state } = definition
  if (stateVersion > previousVersions.length + 1) {
    return Effect.fail(
      decodeError(
        `it has version ${stateVersion}, and this program knows versions up to ${
          previousVersions.length + 1
        }: deploy the newer ` +
          "program here too"
      )
    )
  }
  const schema = previousVersions[stateVersion - 1]?.schema ?? state
  return Effect.flatMap(StateCodec.make(schema).read(keys.state), (stored) => {
    if (stored === undefined) return Effect.fail(decodeError("it is missing"))
    if (stateVersion > previousVersions.length) return Effect.succeed({ state: stored.value, stored })
    return Effect.fromResult(
      Result.map(migrateState(definition, stored.value, stateVersion), (value): StateReadResult => ({
        state: value,
        stored: new OutdatedState(stateVersion)
      }))
    )
  })
}

/** A state of a version after all steps: each result has the fields of its schema, and fits it. */
export const migrateState = (
  { previousVersions, state }: Pick<Definition, "state" | "previousVersions">,
  value: unknown,
  version: number
): Result.Result<unknown, StateCodec.StateError> => {
  let current = value
  for (let from = version; from <= previousVersions.length; from++) {
    const codec = codecOf(previousVersions[from]?.schema ?? state)
    const migrationError = (problem: string) => decodeError(`the step from ${from} to ${from + 1} failed: ${problem}`)
    const migrated = Result.try({
      try: () => previousVersions[from - 1]!.step(current),
      catch: (thrown) => migrationError(formatThrownMessage(thrown))
    })
    const validated = Result.flatMap(migrated, (next) =>
      Result.mapError(
        Result.flatMap(codec.encode(next), (data) => codec.decode(data)),
        ({ field, problem }) => migrationError(`its result does not fit${field === "" ? "" : ` at "${field}"`}: ${problem}`)
      ))
    if (Result.isFailure(validated)) return validated
    current = validated.success
  }
  return Result.succeed(current)
}

/** Writes a head. */
export const writeHeader = (tx: Attempt, keys: ServerKeys, header: Header.ServerHeader): void => {
  tx.set(keys.header, Header.encode(header))
}

/** Adds a server to the list of its definition, in the commit that writes its first state. */
export const addToList = (tx: Attempt, keys: ServerKeys): void => {
  tx.set(keys.ref.listKey, new Uint8Array(0))
}
