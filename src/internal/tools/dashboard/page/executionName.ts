// How all views name an execution of a workflow.

export interface Named {
  readonly workflow: string
  readonly id: string
  readonly idempotencyKey?: string | undefined
}

const MAX_NAME_LENGTH = 80

/** Names an execution by its idempotency key, or by its id if the key is empty or hidden. */
export const executionName = (
  execution: { readonly id: string; readonly idempotencyKey?: string | undefined }
): string => {
  const name = execution.idempotencyKey || execution.id
  return name.length > MAX_NAME_LENGTH ? `${name.slice(0, MAX_NAME_LENGTH)}…` : name
}

export const titleOf = (execution: Named): string => `${execution.workflow} ${executionName(execution)}`
