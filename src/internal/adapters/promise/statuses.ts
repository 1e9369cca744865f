/**
 * Maps the errors that promise clients reject with to HTTP statuses, for an application's own route handlers. The
 * errors of servers get the same statuses as in `DgenProxy`, and an unknown error gets 500.
 */
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import type * as Schema from "effect/Schema"
import { InvalidOption } from "../../base/diagnostics/invalidOption.ts"
import { NameNotFound } from "../../base/diagnostics/nameNotFound.ts"
import { isInstanceOf } from "../../base/diagnostics/safeInspection.ts"
import { sharedWeakMap } from "../../base/platform/acrossCopies.ts"
import { DeadTooLong, InvalidData, JobExists, JobNotFound, JobTooLarge } from "../../jobs/definition/errors.ts"
import { type Protocol, ProtocolTypeId } from "../../server/definition/declarations/protocol.ts"
import { TenantNotFound } from "../../store/lifecycle/tenantMap.ts"
import { SendRefused } from "../../workflows/definition/mailboxTypes.ts"
import { declaredErrors, findStatus } from "../proxy/definition/errors.ts"
import { libraryStatus } from "../proxy/server/sanitizeErrors.ts"
import { Interrupted } from "./bridge.ts"

/** The errors that the proxy never meets. */
const OTHER_STATUSES: ReadonlyArray<readonly [new(...args: any) => unknown, number]> = [
  [InvalidData, 400],
  [JobNotFound, 404],
  [NameNotFound, 404],
  [TenantNotFound, 404],
  [JobExists, 409],
  [DeadTooLong, 409],
  [SendRefused, 409],
  [JobTooLarge, 413],
  // An interrupted execution is gone, like a killed server. `libraryStatus` has 503 for a disposed runtime.
  [Interrupted, 410]
]

/**
 * The status of a declared error is in its schema, which the error does not refer to. The map is shared, because the copy of
 * the library that asks for a status need not be the one that made the runtime.
 */
const knownStatuses = sharedWeakMap<object, number | undefined>("promise/statuses")

/** Records the status of the error with which `effect` fails. */
export const withStatus = <A, E, R>(effect: Effect.Effect<A, E, R>, status: (error: E) => number | undefined) =>
  Effect.tapError(
    effect,
    (error) =>
      Effect.sync(() => {
        if (Predicate.isObjectKeyword(error)) knownStatuses.set(error, status(error))
      })
  )

export const declaredStatus =
  (...owners: ReadonlyArray<{ readonly error: Schema.Top } | undefined>) => (error: unknown) =>
    findStatus(owners.flatMap((owner) => owner ? declaredErrors(owner.error) : []), error)

/** The id of a job usually comes from the request, whereas its options come from the application's code. */
const jobIdStatus = (error: unknown): number | undefined =>
  isInstanceOf(error, InvalidOption) && error.type !== undefined && error.option === "id" ? 400 : undefined

const otherStatus = (error: unknown): number | undefined =>
  OTHER_STATUSES.find(([type]) => isInstanceOf(error, type))?.[1]

export const statusOf = (error: unknown, definition?: Protocol<string, any, unknown>): number => {
  const recorded = knownStatuses.get(error as object)
  if (recorded !== undefined) return recorded
  const builtIn = jobIdStatus(error) ?? libraryStatus(error) ?? otherStatus(error)
  if (builtIn !== undefined) return builtIn
  const messages = Object.values<any>(definition?.[ProtocolTypeId]?.messages ?? {})
  return declaredStatus(...messages)(error) ?? 500
}
