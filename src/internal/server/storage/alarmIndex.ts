/**
 * The alarm index of a definition: its servers, ordered by the time at which each next needs attention.
 *
 * A hosted server's alarm is due when its next timer fires, or its next idempotency record or waiting marker expires. A
 * started server's alarm covers only the expiries that its consumer does not handle (see lifecycle/expiry.ts).
 */
import type { ServerRef } from "../../queue/readyIndex.ts"
import { DefinitionSpace } from "../../queue/spaces.ts"
import * as Key from "../../store/table/key.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"

export const Alarms = Table.make(DefinitionSpace, "alarm", {
  key: [Key.number("due time"), Key.tuid],
  value: Value.bytes,
  about: "The alarm index."
})

/** Returns the key of a server's entry in the alarm index. */
export const alarmKey = ({ indexes, tuid }: ServerRef, millis: number): Uint8Array =>
  Alarms.of(indexes).pack([Math.floor(millis), tuid])

/** Returns the due time of an entry in the alarm index. A malformed entry is due at once, so that it is deleted. */
export const dueMillisOf = ({ key }: { readonly key: readonly [number, unknown] | undefined }): number => key?.[0] ?? 0
