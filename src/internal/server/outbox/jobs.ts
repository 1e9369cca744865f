/**
 * The jobs that a definition's durable actions are: a type for each tag, with the options that its action declares. A
 * version of a program that does not declare a tag leaves the jobs of its type to one that does.
 */
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import { type Codec, getCodec } from "../../encoding/codec.ts"
import { getMask } from "../../encoding/redaction.ts"
import { ANY, tuple } from "../../encoding/redactionMask.ts"
import * as Jobs from "../../jobs/definition/model.ts"
import type { Action, Definition } from "../definition/model.ts"
import { advanceOutbox, encodeActionData, decodeActionTuid, actionJobType } from "./storage.ts"

/** What a handler has run for stays so long, for who looks. */
const FINISHED_RETENTION = "1 hour"

/** What must not be lost stays until somebody decides. */
const RETENTION = { finished: FINISHED_RETENTION, dead: "Infinity" } as const

/** The data of an action's job. */
export interface DurableActionData {
  readonly tuid: ReadonlyArray<any>
  readonly payload: unknown
}

const NO_TUID = { field: "", problem: "it does not say which server it is of" }

/** The codec of an action's job. */
const dataCodec = ({ payload }: Action): Codec => {
  const codec = payload && getCodec(payload)
  return {
    encode: (value) => {
      const { payload, tuid } = value as DurableActionData
      const encoded = codec === undefined ? Result.succeed(null) : codec.encode(payload)
      return Result.map(encoded, (encodedPayload) => encodeActionData(tuid, encodedPayload))
    },
    decode: (data) => {
      const tuid = decodeActionTuid(data)
      if (tuid === undefined) return Result.fail(NO_TUID)
      const decoded = codec === undefined
        ? Result.succeed(undefined)
        : codec.decode((data as ReadonlyArray<unknown>)[1])
      return Result.map(decoded, (payload) => ({ tuid, payload }))
    }
  }
}

const makeActionJobModel = (name: string, action: Action): Jobs.JobTypeModel => ({
  ...Jobs.make(actionJobType(name, action.tag), { ...action.durable, data: Schema.Unknown, retention: RETENTION }),
  codec: dataCodec(action),
  mask: () => tuple(ANY, getMask(action.payload)),
  onEnded: advanceOutbox(name, action.tag)
})

const models = new WeakMap<Definition, ReadonlyMap<string, Jobs.JobTypeModel>>()

/** The jobs of each durable action of a definition, by its tag. */
export const getActionJobModels = (definition: Definition): ReadonlyMap<string, Jobs.JobTypeModel> => {
  let byTag = models.get(definition)
  if (byTag === undefined) {
    const durable = [...definition.actions.values()].filter((action) => action.durable !== undefined)
    byTag = new Map(durable.map((action) => [action.tag, makeActionJobModel(definition.name, action)]))
    models.set(definition, byTag)
  }
  return byTag
}

/** The jobs of a tag, also of one that this version does not declare: nothing of those can be read. */
export const getActionJobModel = (definition: Definition, tag: string): Jobs.JobTypeModel => {
  const declared = getActionJobModels(definition).get(tag)
  if (declared !== undefined) return declared
  const problem = tag === ""
    ? "its row could not be read"
    : `this version of ${definition.name} has no durable action "${tag}"`
  return {
    ...Jobs.genericModel(actionJobType(definition.name, tag)),
    codec: { encode: () => Result.fail({ field: "", problem }), decode: () => Result.fail({ field: "", problem }) },
    deadRetentionMillis: Infinity,
    onEnded: advanceOutbox(definition.name, tag)
  }
}
