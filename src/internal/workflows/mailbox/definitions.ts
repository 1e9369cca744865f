/**
 * Defines mailboxes. No layer registers one, so this file also remembers them, for a deployment check that finds values
 * in a mailbox which the function has yet to reach.
 */
import * as Predicate from "effect/Predicate"
import * as Schema from "effect/Schema"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import { mustBe } from "../../base/options/options.ts"
import { throwIfUnknownOption } from "../../base/options/unknownOptions.ts"
import { type AnyMailbox, MailboxTypeId } from "../definition/mailboxTypes.ts"
import type { ExitSchemas } from "../storage/exits.ts"
import type { Address } from "../storage/layout.ts"
import type { Subject } from "../storage/values.ts"

/** Leaves room for a prefix and a number in the name of a deferred, which is shortened beyond 1,000 code units. */
const MAX_NAME_LENGTH = 200

/** An application can define a mailbox in each execution, so a definition that it no longer uses is forgotten. */
const defined = new Set<WeakRef<AnyMailbox>>()
const collected = /* @__PURE__ */ new FinalizationRegistry<WeakRef<AnyMailbox>>((ref) => defined.delete(ref))

export const listDefinitions = (name: string): ReadonlyArray<AnyMailbox> =>
  [...defined].flatMap((ref) => ref.deref() ?? []).filter((mailbox) => mailbox.name === name)

export const defineMailbox = (name: unknown, options: unknown): AnyMailbox => {
  const reject = (option: string, expected: string, value: unknown) =>
    new TypeError(`DurableMailbox.make: ${option} ${mustBe(expected, value)}`)
  if (typeof name !== "string" || name === "" || name.length > MAX_NAME_LENGTH || !name.isWellFormed()) {
    throw reject("the name", `valid Unicode of 1 to ${MAX_NAME_LENGTH} characters`, name)
  }
  if (!Predicate.isObject(options)) throw reject("the options", "an object", options)
  throwIfUnknownOption("DurableMailbox.make", options, ["payload", "idempotencyKey"])
  const { idempotencyKey, payload } = options
  const areFields = !Schema.isSchema(payload) && Predicate.isObject(payload) &&
    Object.values(payload).every(Schema.isSchema)
  if (!areFields && !Schema.isSchema(payload)) throw reject("payload", "a Schema, or the fields of a struct", payload)
  if (!Predicate.isFunction(idempotencyKey)) throw reject("idempotencyKey", "a function", idempotencyKey)
  const mailbox: AnyMailbox = {
    [MailboxTypeId]: MailboxTypeId,
    name,
    payloadSchema: areFields ? Schema.Struct(payload as Schema.Struct.Fields) : payload as Schema.Top,
    idempotencyKey: idempotencyKey as AnyMailbox["idempotencyKey"]
  }
  const ref = new WeakRef(mailbox)
  defined.add(ref)
  collected.register(mailbox, ref)
  return mailbox
}

/** Throws unless an untyped caller has passed a mailbox. A `DurableQueue` has the same fields. */
export const requireMailbox = (operation: string, mailbox: unknown): void => {
  if (Predicate.hasProperty(mailbox, MailboxTypeId)) return
  throw new TypeError(`DurableMailbox.${operation}: the mailbox must be the result of DurableMailbox.make`)
}

export const formatMailbox = (name: string): string => `the mailbox ${formatElement(name)}`

/** A value is stored like the success of a deferred. */
export const schemasOf = ({ payloadSchema }: AnyMailbox): ExitSchemas => ({
  successSchema: payloadSchema,
  errorSchema: Schema.Never
})

/** It has no number, so that a deployment check can group the values with one problem. */
export const subjectOf = ({ name }: AnyMailbox, address: Address): Subject => ({
  address,
  name: `a value of ${formatMailbox(name)}`
})
