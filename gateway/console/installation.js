// Commands and settings in the form that works where this gateway is installed.

import { h } from "./dom.js";

/** Set from the session. */
export const installation = { isPackage: true, commandPrefix: "" };

/**
 * What an operator types for each `hayloft` command in `text`.
 * @param {string} text
 */
export function command(text) {
  return text.replace(/^hayloft /gm, (program) => installation.commandPrefix + program);
}

/**
 * Names a key of the gateway's configuration, as the object of "Set".
 * @param {string} key such as `s3_web.bind_addr`
 * @param {string} [variable]
 */
export function setting(key, variable = `HAYLOFT_${key.replace(".", "_").toUpperCase()}`) {
  return installation.isPackage
    ? [h("code", {}, key), " in the gateway's configuration"]
    : ["the container's variable ", h("code", {}, variable)];
}

/**
 * A Compose file with which a machine joins.
 * @param {string} image
 * @param {Api.CreatedInvitation} invitation
 */
export function composeFile(image, { token, bridgeOnly }) {
  const bridge = `      HAYLOFT_PUBLIC_ADDRESS: HOST
    ports:
      - "3901:3901"
`;
  return `services:
  hayloft:
    image: ${image}
    container_name: hayloft
    restart: unless-stopped
    environment:
      HAYLOFT_JOIN_TOKEN: ${token}
      # The space that you offer. The default is all that is free.
      # HAYLOFT_CAPACITY: 500G
${bridgeOnly ? bridge : ""}    volumes:
      - hayloft:/data

volumes:
  hayloft:
`;
}
