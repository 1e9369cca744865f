/**
 * Refuses a name that another component of the tenant layer, such as a host, a schedule or a projection, already uses.
 * The store knows a component only by its name, so two different components with one name would each get a part of the
 * other's work.
 */
import * as Effect from "effect/Effect"
import * as Equal from "effect/Equal"
import { memoize } from "effect/Function"
import type * as Scope from "effect/Scope"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import type { TenantRuntime } from "./service.ts"

const registrationsOf = memoize((_tenant: TenantRuntime) =>
  new Map<string, { owner: ReadonlyArray<unknown>; data: unknown; count: number }>()
)

/**
 * Registers a name until the scope closes, or runs `onTaken`. Registrations share a name if the elements of their `owner` are
 * identical and their `data` is equal by value. Without an `owner`, the registration is exclusive.
 */
export const registerName = <E>(
  tenant: TenantRuntime,
  name: readonly [kind: string, ...Tuple.Tuple],
  onTaken: Effect.Effect<never, E>,
  owner: ReadonlyArray<unknown> = [Symbol()],
  data?: unknown
): Effect.Effect<void, E, Scope.Scope> =>
  Effect.uninterruptible(Effect.suspend(() => {
    const registrations = registrationsOf(tenant)
    const key = Bytes.toLatin1(Tuple.pack(name))
    const registration = registrations.get(key) ?? { owner, data, count: 0 }
    if (owner.some((part, i) => !Object.is(part, registration.owner[i]))) return onTaken
    if (!Equal.equals(data, registration.data)) return onTaken
    registrations.set(key, registration)
    registration.count++
    return Effect.addFinalizer(() =>
      Effect.sync(() => {
        registration.count--
        if (registration.count === 0) registrations.delete(key)
      })
    )
  }))
