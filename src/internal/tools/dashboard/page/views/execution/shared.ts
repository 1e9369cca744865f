// What the parts of an execution's page share.
import type { Operation, Responses } from "../../../api/types.ts"
import type { Row } from "../../api.ts"
import { titleOf } from "../../executionName.ts"
import { storedValue } from "../../format.ts"

export type ExecutionPage = Responses["workflows.get"]

/**
 * A step of a workflow execution, such as an attempt of an activity (a side effect whose result is recorded), a child
 * execution, or a deferred (a value that it awaits from outside). A step is open until it has an `exit`, its result or failure.
 */
export type Step = Row<"workflows.steps">

export type Exit = NonNullable<Step["exit"]>

/** Returns the value or error of an exit, followed by its defects. It is empty if there is nothing to show. */
export const exitText = ({ defect = "", stack = defect, value }: Partial<Exit> = {}): string => {
  const isNull = value?._tag === "Shown" && value.value === null
  const valueText = value === undefined || isNull ? "" : storedValue(value)
  return `${valueText}\n${stack}`.trim()
}

export const isFinished = ({ status }: Pick<ExecutionPage, "status">): boolean =>
  !["running", "suspended", "stopped"].includes(status)

/**
 * The properties of a button that changes an execution. It sends the fingerprint of the state that its dialog describes, so it
 * is refused if that state has changed. `done` begins the toast.
 */
export const changing = <const Fields extends { readonly operation: Operation }>(
  data: ExecutionPage,
  done: string,
  fields: Fields
) => ({
  body: { workflow: data.workflow, id: data.id, fingerprint: data.fingerprint, ...fields },
  successText: `${done} ${titleOf(data)}.`,
  executions: [data]
})
