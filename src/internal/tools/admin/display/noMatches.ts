/**
 * What the tools add when a search or a filter finds nothing, because the operator would otherwise conclude that the object does
 * not exist. The dashboard's page bundles this file, so it imports nothing.
 */

export const CASE_SENSITIVE = "The search is case-sensitive."
