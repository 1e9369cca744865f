/** The first lines of the `server` command for a server with a failing message: its error and the repair commands. */
import type * as Admin from "../../../Admin.ts"
import { formatAge, formatTime } from "../admin/format.ts"
import { quoteArgument } from "./output.ts"

export const failingMessageLines = (
  { definition, failingMessage, tuid }: Admin.ServerDetail,
  now: number
): ReadonlyArray<readonly [string, string]> => {
  if (failingMessage === undefined) return []
  const { attempts, id, lastError, nextRetryAt, tag = "?" } = failingMessage
  const address = [definition, tuid.text, id].map(quoteArgument).join(" ")
  const error = lastError === undefined ? [] : lastError.stack.split("\n")
  const age = lastError === undefined ? "" : `, last ${formatAge(lastError.at, now)} ago`
  return [
    ...error.map((line, index) => [index === 0 ? "error" : "", line] as const),
    ["failing", `${tag} ${id}, failed attempts: ${attempts}${age}`],
    ...(nextRetryAt === undefined ? [] : [["next retry", formatTime(nextRetryAt)] as const]),
    ["repair", `effect-dgen messages retry ${address}`],
    ["", `effect-dgen messages dead-letter ${address}`],
    ["", `effect-dgen messages remove ${address}`]
  ]
}
