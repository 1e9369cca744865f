/**
 * The fields that the receivers of a definition's messages have declared over time. With them, a consumer tells a field
 * that is newer than its code from one that its code has removed (`store/fields/newFields.ts`).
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

export const MessageFields = Table.make(DefinitionSpace, "fields", FIELDS_TABLE)

export const MessageReleases = Table.make(DefinitionSpace, "releases", releasesTable("the messages"))

/** Returns the receiver of a definition's messages. The name of a payload is the tag of its message. */
export const getMessageReceiver = memoize(({ messages, name }: Definition): Receiver => ({
  declared: new DeclaredFields(Array.from(messages.values(), ({ payload, tag }) => [tag, payload]), mayOmitFields),
  rows: (tx) => MessageFields.in(tx.prefix, [name]),
  releases: (tx) => MessageReleases.in(tx.prefix, [name]),
  readManifest: (tx) =>
    Effect.map(
      Manifests.in(tx.prefix, [name]).get(tx, [], "snapshot"),
      (manifest) => FieldSet.ofManifest(manifest?.messages.map(({ mask, tag }) => [tag, mask]) ?? [])
    )
}))

/** Returns whether an encoded payload has a field that a definition does not declare. */
export const hasUndeclaredField = (definition: Definition, tag: string, payload: unknown): boolean =>
  getMessageReceiver(definition).declared.findUndeclared({ name: tag, json: payload }, () => true) !== undefined
