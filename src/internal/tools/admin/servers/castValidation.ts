/**
 * Validates a message that an operator casts through a tool. The tool does not have the definition's schemas, so it
 * uses their description in the manifest. A mistyped payload would otherwise be enqueued, and no consumer could decode
 * it.
 */
import { formatSuggestion, similarNames } from "../../../base/diagnostics/closestNames.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { findMismatches, type Mismatch } from "../../../base/encoding/schemaDescription.ts"
import { child, type Mask } from "../../../base/redaction/mask.ts"
import type { MessageManifest, ServerManifest } from "../../../server/storage/manifest/manifest.ts"
import { printElement } from "../display/tupleSyntax.ts"
import { PAYLOAD_TEXTS } from "./payloadTexts.ts"

/** Maximum number of mismatches in one error, and maximum length in characters of each path and problem. */
const MAX_MISMATCHES = 5
const MAX_MISMATCH_PART_CHARS = 300

const NO_DESCRIPTION =
  "the manifest has no usable description of the payload schema, so the payload cannot be validated. Start " +
  "an application that declares the message and retry, or send the message from the application"

/** Explains why `tag` is not a cast of the definition, and lists the tags that are. */
export const explainInvalidTag = ({ messages }: ServerManifest, tag: string): string => {
  const casts = messages.filter(({ kind }) => kind === "cast").map((message) => message.tag)
  const kind = messages.find((message) => message.tag === tag)?.kind
  const choices = `The definition's casts are: ${sanitizeText(casts.join(", ")) || "none"}`
  if (kind !== undefined) return `it is ${kind === "info" ? "an info message" : "a call"}. ${choices}`
  const suggestion = formatSuggestion(similarNames(JSON.stringify(tag), casts.map(printElement)))
  return `there is no such message. ${choices}${suggestion}`
}

/**
 * Formats a mismatch. Its path is cut off at the first part that is redacted or that the mask does not describe,
 * because the property names inside such a part may also be secret.
 */
export const formatMismatch = (root: Mask, { path, problem }: Mismatch): string => {
  const names: Array<string> = []
  let mask = root
  for (const name of path) {
    if (mask.length === 0 || mask.includes("secret")) break
    names.push(String(name))
    mask = child(mask, String(name))
  }
  const location = names.length === 0 ? "the payload" : `"${sanitizeText(names.join("."), MAX_MISMATCH_PART_CHARS)}"`
  return `${location}${mask.includes("secret") ? " (redacted)" : ""}: ${sanitizeText(problem, MAX_MISMATCH_PART_CHARS)}`
}

/**
 * Returns why a payload is invalid for a message, or `undefined` if it is valid. The result contains no payload values.
 */
export const validatePayload = (
  { description, hasPayload, mask }: MessageManifest,
  payload: unknown
): string | undefined => {
  if (!hasPayload) return payload === undefined ? undefined : "it takes no payload"
  if (payload === undefined) return "it takes a payload"
  const mismatches = description && findMismatches(description, payload, PAYLOAD_TEXTS)
  if (mismatches === undefined) return NO_DESCRIPTION
  if (mismatches.length === 0) return undefined
  const listed = new Set(mismatches.slice(0, MAX_MISMATCHES).map((mismatch) => formatMismatch(mask, mismatch)))
  const more = mismatches.length > MAX_MISMATCHES ? `; and ${mismatches.length - MAX_MISMATCHES} more` : ""
  return `the payload does not match its schema: ${[...listed].join("; ")}${more}`
}
