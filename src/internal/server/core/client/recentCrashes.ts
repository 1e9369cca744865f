/**
 * Remembers the last crash of each server. A message that crashes is retried and blocks its queue, so its caller and
 * those behind it only time out. With this record, their error can name the message's tag without reading the store.
 * The record omits what was thrown, because that can quote the data of one caller, and the others would receive it.
 *
 * Owner: each tenant layer has one record, and knows only the crashes of the handlers that it has run.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import { memoizeAcrossCopies } from "../../../base/platform/acrossCopies.ts"
import { monotonicMillis } from "../../../base/time/clock.ts"
import type { Keyspace } from "../../../store/transaction/attempt/attempt.ts"
import type { ClientTarget } from "../../storage/layout/target.ts"

/** Beyond this number of servers, the oldest crash is forgotten. */
const MAX_SERVERS = 1_000

interface Crash {
  readonly text: string
  /** The monotonic time until which the crash is known to block the server. */
  readonly untilMillis: number
}

const crashesOf = memoizeAcrossCopies("recentCrashes", (_services: Keyspace["services"]) => new Map<string, Crash>())

/** Records that `operation`, such as `handling "Add"`, has crashed, and will be tried again after `delayMillis`. */
export const rememberCrash = (
  { context, keys, tenant }: ClientTarget & { readonly context: Context.Context<never> },
  operation: string,
  delayMillis = 0
): void => {
  const crashes = crashesOf(tenant.services)
  // A map keeps the order of insertion, so this makes its first key the oldest crash.
  crashes.delete(keys.prefixString)
  if (crashes.size >= MAX_SERVERS) crashes.delete(crashes.keys().next().value!)
  crashes.set(keys.prefixString, {
    text: `${operation} crashed`,
    untilMillis: monotonicMillis(Context.get(context, Clock.Clock)) + delayMillis
  })
}

/** Records that the server's last crash no longer blocks it. */
export const forgetCrash = ({ keys, tenant }: ClientTarget): void => {
  const crashes = crashesOf(tenant.services)
  if (crashes.size > 0) crashes.delete(keys.prefixString)
}

/** Describes the crash that has blocked the server since the monotonic time `sinceMillis`, if this process knows one. */
export const findCrash = ({ keys, tenant }: ClientTarget, sinceMillis: number): string | undefined => {
  const crash = crashesOf(tenant.services).get(keys.prefixString)
  return crash !== undefined && crash.untilMillis >= sinceMillis ? crash.text : undefined
}
