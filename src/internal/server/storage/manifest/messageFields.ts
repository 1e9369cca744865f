/**
 * Remembers which payload fields the messages of a definition have had, in each release of the application.
 *
 * Suppose that a queued message has a field `coupon`, which the running code does not declare. If a newer release has
 * added the field, the message must wait for that release, or the customer loses the discount. If this release has removed
 * the field, the message must run. `store/fields/newFields.ts` decides that for messages and jobs alike, and calls the code
 * that runs them their _receiver_. This file tells it where the rows of a server definition are.
 */
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import { mayOmitFields } from "../../../jobs/definition/continuation.ts"
import { DefinitionSpace } from "../../../queue/spaces.ts"
import { DeclaredFields } from "../../../store/fields/declaredFields.ts"
import { FieldSet } from "../../../store/fields/fieldSet.ts"
import { FIELDS_TABLE, type Receiver } from "../../../store/fields/newFields.ts"
import { releasesTable } from "../../../store/fields/renamedFields.ts"
import * as Table from "../../../store/table/table.ts"
import type { Definition } from "../../definition/model/model.ts"
import { Manifests } from "./manifest.ts"

/** One row for each version of the payload schemas, with all fields that were declared until it first started. */
export const MessageFields = Table.make(DefinitionSpace, "fields", FIELDS_TABLE)

/**
 * Which release of the application has started last, and which fields a release has dropped while it added others. Such a
 * field may have been renamed (`store/fields/renamedFields.ts`).
 */
export const MessageReleases = Table.make(DefinitionSpace, "releases", releasesTable("the messages"))

/** Returns the fields that this code declares for each message, by its tag, and the rows with those of other releases. */
export const getMessageReceiver = memoize(({ messages, name }: Definition): Receiver => ({
  declared: new DeclaredFields(Array.from(messages.values(), ({ payload, tag }) => [tag, payload]), mayOmitFields),
  rows: (tx) => MessageFields.in(tx.prefix, [name]),
  releases: (tx) => MessageReleases.in(tx.prefix, [name]),
  // An older build of the library has stored no row in `MessageFields`, but the manifest shows its fields too. It has a
  // _mask_ for each message: a tree of the payload's fields, which says which of them are secret.
  readManifest: (tx) =>
    Effect.map(
      Manifests.in(tx.prefix, [name]).get(tx, [], "snapshot"),
      (manifest) => FieldSet.ofManifest(manifest?.messages.map(({ mask, tag }) => [tag, mask]) ?? [])
    )
}))

/** Returns whether an encoded payload has a field that a definition does not declare. */
export const hasUndeclaredField = (definition: Definition, tag: string, payload: unknown): boolean =>
  getMessageReceiver(definition).declared.findUndeclared({ name: tag, json: payload }, () => true) !== undefined
