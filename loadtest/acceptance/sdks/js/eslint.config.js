// What `eslint` checks: its recommended rules, for programs that run in Node.js.
import js from "@eslint/js";
import globals from "globals";

export default [js.configs.recommended, { languageOptions: { globals: globals.node } }];
